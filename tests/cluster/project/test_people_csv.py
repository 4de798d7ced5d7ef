"""The programs of docs/homework.md that fill a table from a CSV file."""

import re

import pandas as pd
import pytest
from fixtures import manual_pages

import labkit

pytestmark = pytest.mark.xdist_group("people_csv")

PAGE = manual_pages.ROOT / "docs" / "homework.md"
TABLE = "users (id serial, first_name text, second_name text, phone text, birthdate date, city text)"
PEOPLE = 'first_name,second_name,phone,city\nAnna,NA,0612345678,"Oslo, Norway"\nЛев,Null,+15550100001,\n'
PEOPLE_ROWS = [("Anna", "NA", "0612345678", "Oslo, Norway"), ("Лев", "Null", "+15550100001", None)]
COURSE_ROWS = "Тестов Пётр,1990-01-02,Тверь\nПробная Вера,1985-03-04,Нижний Новгород\n".encode()


@pytest.fixture(scope="module")
def cluster(lab_data):
    del lab_data
    yield labkit.up("people", replicas=0)
    labkit.down("people", purge=True)


@pytest.fixture
def node(cluster, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(labkit, "compose", lambda _: cluster)
    cluster.primary().sql(f"DROP TABLE IF EXISTS users; CREATE TABLE {TABLE}")
    return cluster.primary()


def read_program(file_name):
    (program,) = (code for _, code in manual_pages.read_code_blocks(PAGE) if file_name in code)
    return program


def read_users(node, columns):
    with node.connect() as connection:
        return connection.execute(f"SELECT {columns} FROM users ORDER BY id").fetchall()


@pytest.mark.parametrize(
    "text",
    [
        PEOPLE,
        PEOPLE.replace("\n", ",\n").replace("city,", "city"),
        re.sub(r",(?! )", ", ", PEOPLE),
        "\N{BYTE ORDER MARK}" + PEOPLE.replace("\n", "\r\n").rstrip(),
        re.sub(r",(?! )", ";", PEOPLE).replace('"', ""),
        re.sub(r",(?! )", "\t", PEOPLE),
    ],
    ids=["clean", "trailing commas", "spaces after commas", "saved on Windows", "semicolons", "tabs"],
)
def test_people_csv_is_stored_as_its_text(node, tmp_path, text):
    (tmp_path / "people.csv").write_bytes(text.encode())
    exec(read_program("people.csv"), {})
    assert read_users(node, "first_name, second_name, phone, city") == PEOPLE_ROWS


@pytest.mark.parametrize("encoding", ["cp1251", "utf-16"])
def test_people_csv_in_another_encoding_is_stored_by_following_the_comment(node, tmp_path, encoding):
    (tmp_path / "people.csv").write_bytes(PEOPLE.encode(encoding))
    program = read_program("people.csv")
    with pytest.raises(UnicodeDecodeError):
        exec(program, {})
    assert f'"{encoding}"' in program
    exec(program.replace("utf-8-sig", encoding), {})
    assert read_users(node, "first_name, second_name, phone, city") == PEOPLE_ROWS


@pytest.mark.filterwarnings("default")
def test_people_csv_with_more_fields_than_headers_is_refused(node, tmp_path):
    (tmp_path / "people.csv").write_text("first_name,second_name\n1,Anna,Berg\n")
    with pytest.raises(pd.errors.ParserWarning):
        exec(read_program("people.csv"), {})
    assert read_users(node, "*") == []


@pytest.mark.parametrize("ending", ["Образцов Глеб,1970-01-01,Ку".encode()[:-1], "Образ".encode()[:-1], b""])
def test_course_file_is_stored_without_its_cut_row(node, tmp_path, ending):
    (tmp_path / "people.v2.csv").write_bytes(COURSE_ROWS + ending)
    exec(read_program("people.v2.csv"), {})
    assert read_users(node, "first_name, second_name, birthdate::text, city") == [
        ("Пётр", "Тестов", "1990-01-02", "Тверь"),
        ("Вера", "Пробная", "1985-03-04", "Нижний Новгород"),
    ]


def test_advice_fills_a_required_column(node, tmp_path):
    node.sql("ALTER TABLE users ADD password text NOT NULL")
    (tmp_path / "people.v2.csv").write_bytes(COURSE_ROWS)
    (advice,) = re.findall(r'`(people\["password"\].*?)`', PAGE.read_text(encoding="utf-8"))
    insert = "stack.primary().insert"
    exec(read_program("people.v2.csv").replace(insert, f"{advice}\n{insert}"), {})
    assert read_users(node, "password") == [("HASH",), ("HASH",)]
