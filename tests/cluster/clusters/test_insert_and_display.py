"""`node.insert`, and the display of the frames of `node.sql` and `node.log`."""

import datetime as dt
import uuid
from decimal import Decimal

import pandas as pd
import pytest
from bs4 import BeautifulSoup

import labkit
from labkit._internal.full_text_frame import FullTextFrame
from labkit.errors import BadInput, ClusterError, LabkitError

pytestmark = pytest.mark.xdist_group("insert_and_display")

TEXTS = ["", "\\N", "\\.", "NULL", " a\tb\r\nc\\", "\"Шарик\", 'x' 🐕"]


@pytest.fixture(scope="module")
def node(lab_data):
    del lab_data
    with labkit.cluster(replicas=0) as cluster:
        yield cluster.primary()


@pytest.mark.parametrize(
    ("sql_type", "values", "dtype"),
    [
        *(("text", TEXTS, dtype) for dtype in (object, "string", "category")),
        *(("bigint", [2**63 - 1, -(2**63) + 1], dtype) for dtype in (object, "Int64", "category")),
        ("text", [], "string"),
        ("bigint", [1, 79_001_234_567_000], float),
        ("numeric", [10**30 + 1, Decimal("0.10000000000000000001")], object),
        ("float8", [0.1 + 0.2, 1e300, float("-inf")], float),
        ("boolean", [True, False], object),
        ("date", [dt.date(1, 1, 1), dt.date(9999, 12, 31)], object),
        ("date", [dt.date(1960, 2, 29)], "datetime64[ns]"),
        ("timestamptz", [pd.Timestamp("2020-01-01 01:02:03.000004", tz="Europe/Moscow")], None),
        ("interval", [dt.timedelta(days=-1, microseconds=5)], None),
        ("uuid", [uuid.UUID(int=7)], object),
        ("bytea", [b"", b"\0\xff\\"], object),
        ("jsonb", [{"я": 'a"\n'}, [1, None]], object),
        ("text[]", [TEXTS, [], [None]], object),
    ],
)
def test_insert_keeps_values_and_nulls(node, sql_type, values, dtype):
    node.sql(f'DROP TABLE IF EXISTS "My rows"; CREATE TABLE "My rows" (id serial, "Имя %" {sql_type})')
    node.insert("My rows", pd.DataFrame({"Имя %": pd.Series([*values, None], dtype=dtype)}))
    with node.connect() as connection:
        assert [row[1] for row in connection.execute('TABLE "My rows" ORDER BY id')] == [*values, None]


@pytest.mark.parametrize("value", ["many", 1.5, 2**40, None, "a\0", "\ud800", {1}], ids=ascii)
def test_bad_value_is_located_and_nothing_is_inserted(node, value):
    node.sql("DROP TABLE IF EXISTS people; CREATE TABLE people (name text, age int NOT NULL)")
    ages = pd.Series([*range(10_005), value, 1], dtype=object)
    with pytest.raises(LabkitError, match=r"row 10005 \(iloc\[10003\]\), column age"):
        node.insert("public.people", pd.DataFrame({"name": "two\nlines", "age": ages})[2:])
    assert node.sql("TABLE people").empty


def test_every_missing_value_of_pandas_becomes_null(node):
    node.sql("CREATE TABLE gaps (name text, born date)")
    for missing in (float("nan"), pd.NA, pd.NaT):
        node.insert("gaps", pd.DataFrame({"name": ["a", missing], "born": [missing, dt.date.min]}, dtype=object))
    assert node.sql("SELECT count(*), count(name), count(born) FROM gaps").iloc[0].tolist() == [6, 3, 3]


def test_insert_matches_columns_and_index_by_name(node):
    node.sql("CREATE TABLE pets (id serial PRIMARY KEY, name text)")
    pets = pd.DataFrame({"name": ["Rex", "Tom"], "id": [7, 9]})
    node.insert("pets", pets[:0])
    node.insert("pets", pets.set_index("id"))
    for rows in (pets.assign(age=1), pd.DataFrame(), [1]):
        with pytest.raises(BadInput):
            node.insert("pets", rows)
    for table, problem in [("pets", r"(?s)row 0.*\(id\)=\(7\)"), ("cats", "cats")]:
        with pytest.raises(ClusterError, match=problem):
            node.insert(table, pets)
    pd.testing.assert_frame_equal(pets, node.sql("SELECT name, id FROM pets"))


def test_plans_and_log_entries_are_shown_in_full(node):
    plan = node.sql("EXPLAIN " + " UNION ALL ".join(["SELECT * FROM pg_tables WHERE tablename < 'x'"] * 10))
    with pytest.raises(ClusterError):
        node.sql(f"SELECT 1 / 0,\n    '{'long ' * 30}'")
    assert len(plan) > pd.get_option("display.max_rows")
    for frame in (plan, node.log("division by zero")[["level", "message"]]):
        lines = "\n".join(frame.iloc[:, -1]).expandtabs().splitlines()
        header, *printed = repr(frame).splitlines()
        assert [line[header.index(frame.columns[-1]) :] for line in printed] == lines
        cells = BeautifulSoup(frame._repr_html_(), "html.parser").select("td:last-child")
        assert "\n".join(cell.get_text("\n") for cell in cells).replace("\xa0", " ").splitlines() == lines


@pytest.mark.parametrize("columns", ["i::text AS message", "i, i, '0/1'::pg_lsn, ARRAY[i], nullif(i, 1)::text"])
def test_long_result_shows_only_its_first_and_last_rows(node, columns):
    frame = FullTextFrame(node.sql(f"SELECT {columns} FROM generate_series(1, 1000) i"))
    for shown in (repr(frame), frame._repr_html_()):
        assert "998" in shown
        assert "1000 rows" in shown
        assert "500" not in shown
