"""`labkit hand-in` masks secrets wherever a notebook holds them, and masks no results."""

import ast
import random
import string

import nbformat
import pandas as pd
import pytest
from bs4 import BeautifulSoup
from fixtures.hand_ins import run_hand_in
from nbformat.v4 import new_code_cell, new_markdown_cell, new_notebook, new_output

from labkit.labs.hand_in.masking import MASK, SecretMasker

# § stands for the secret.
SHELL = [
    "PGPASSWORD=§ psql -l",
    "export DB_PASS='§'",
    "psql postgresql://app:§@db/app",
    "psql 'host=db password=§ port=5432'",
    "docker run -d \\\n  -e POSTGRES_PASSWORD=§ \\\n  postgres",
    "tool --password § -v",
    "tool --api-key=§",
    "sshpass -p § ssh db",
    "curl -u app:§ localhost",
    "curl -H 'Authorization: Bearer §' localhost",
    "curl -H 'Authorization: Basic §' localhost",
    "curl -H 'X-Api-Key: §' localhost",
    "curl -H 'Cookie: theme=dark; sid=§' localhost",
    "curl 'localhost/get?access_token=§&id=1'",
    r'curl -d "{\"password\": \"§\"}" localhost',
    "psql -c \"CREATE ROLE app PASSWORD '§'\"",
]
PYTHON = [
    'password = "§"',
    'password: str = """§"""',
    'user, password = "postgres", "§"',
    'password, port = "§", 5432',
    'connect(user="app", password="§")',
    'os.environ["PGPASSWORD"] = "§"',
    'os.getenv("PGPASSWORD", "§")',
    'get(url, auth=("app", "§"))',
    'headers = {"Authorization": "Bearer §"}',
    'DataFrame({"id": [1], "password": ["§"]})',
    "%env PGPASSWORD §",
    "x = 1  # password: §",
]
FILES = [
    "db:\n  POSTGRES_PASSWORD: §\n  PGPORT: 5432",
    "POSTGRES_PASSWORD: ${PASSWORD:-§}",
    "- name: DB_PASSWORD\n  value: §",
    "ENV POSTGRES_PASSWORD §",
    "[db]\npassword = §",
    'JWT_SECRET="§"',
    "token='§'",
    '{"id": 1, "token": "§"}',
    "<password>§</password>",
    "ALTER ROLE app PASSWORD $$§$$;",
    "ALTER ROLE app PASSWORD $a$§$a$",
    "primary_conninfo = 'user=app password=''§'' port=5432'",
    " password\n----------\n §\n(1 row)",
    "0    §\nName: password, dtype: object",
    ",p99,password\n0,1.5,§",
    "REPLPASS=§",
    "user=app pass=§",
    "db:5432:*:app:§",
    "id,password,city\n1,§,Omsk",
    " id | password\n----+---------\n  1 | §\n(1 row)",
    "-[ RECORD 1 ]\nid       | 1\npassword | §",
]
MARKDOWN = [
    "Log in as user 1, password: `§`",
    "**Password:** §",
    "<b>Password:</b> §",
    "__API key:__ §",
    "- **Пароль**: **§**",
    "The password is `§`.",
    "| setting | value |\n|---|---|\n| password | § |",
    "| user | **password** |\n|---|---|\n| app | `§` |",
]
RESULTS = [
    "PASS: replica1 is up\nPASS: lag=0\nrefresh-token: rps=310",
    "{'session': 'read-your-writes', 'key': 'user_id', 'pass': 'warmup'}",
    str(pd.DataFrame({"pass": ["baseline", "run 1"], "rps": [7001, 412]})),
    "First pass: 7003 requests/s, with a cold cache.",
    "Second pass: p99=12ms",
    "pass took token\nkill rows after",
    "PRIMARY_KEY=user_id",
    "password: 310.5",
    "pass=987100 fail=13",
    "pass: 9871\nrefresh-token: 310.5\nreset-password: 7002\nPOST /user/password: 7002",
    "Hashing the password: 250 ms",
    "{'passed': 'no', 'pass': 9871, 'token_type': 'bearer', 'key': 'id', 'sessions': 1234567}",
    "The API wants a bearer token. The secret: use an index.",
    "Authorization: the API checks each request.",
    "I killed pgmaster, the master, after 123456 rows and 0.0712345678 s, near Sunshineville.",
    'password authentication failed for user "app"',
    "PGPASSWORD=$PASSWORD psql --no-password app",
    'password = getpass("Password: ")',
    "connect(password=password, token=token)",
    "Set `password=` and `token:` in the file.",
    "| workload | requests_per_s |\n|---|---|\n| password | 7002 |\n| token | 1234567 |",
    str(pd.DataFrame({"verdict": ["pass", "fail"], "mode": ["remote_apply", "off"], "pass": [7001, 412]})),
    str(pd.DataFrame({"workload": ["get-token", "search"], "p99": ["12.5 ms", "7 ms"]})),
    str(pd.Series({"pass": 9871, "errors": 13, "password": 1000})),
]


def code(source="x", printed=None, data=None):
    outputs = [new_output("stream", text=printed + "\n")] if printed else []
    if data:
        outputs.append(new_output("display_data", data))
    return new_code_cell(source, outputs=outputs, execution_count=1)


def generate_cells(make_secret):
    def fill(templates):
        return [template.replace("§", make_secret()) for template in templates]

    def make_tables():
        users = [pd.DataFrame({"name": ["Ivan I"], "password": [make_secret()], "user id": [1]}) for _ in range(3)]
        return [users[0], users[1].T, users[2].set_index("name")]

    for prefix in ("!", "out = !", "%%bash\n"):
        yield from (code(prefix + text) for text in fill(SHELL))
    yield from map(code, fill(PYTHON))
    yield from (code("%%writefile a\n" + text) for text in fill(PYTHON + FILES))
    yield from (code(printed=text) for text in fill(SHELL + PYTHON + FILES))
    yield from (new_markdown_cell(f"```\n{text}\n```") for text in fill(SHELL + PYTHON + FILES))
    yield from map(new_markdown_cell, fill(MARKDOWN))
    yield from (code(data={"text/markdown": text}) for text in fill(MARKDOWN))
    yield from (code(printed=str(table)) for table in make_tables())
    yield from (code(data={"text/html": table.to_html()}) for table in make_tables())
    yield code(printed=str(pd.Series({"name": "Ivan", "password": make_secret()})))


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "suffix"), [(1, "md"), (2, "html"), (3, "md")])
def test_generated_secrets_are_in_no_output(tmp_path, seed, suffix):
    rng, secrets = random.Random(seed), []

    def make_secret():
        alphabet = rng.choice([string.ascii_letters, string.digits, string.hexdigits, "абвгдежз123"])
        first, second = ("".join(rng.choices(alphabet, k=8)) for _ in range(2))
        secrets.append(first + ("" if first.isdigit() else rng.choice(["", *"-_!+#%."])) + second)
        return secrets[-1]

    cells = list(generate_cells(make_secret))
    cells.insert(0, code(printed="\n".join(f"sent {secret} again" for secret in secrets if "!" in secret)))
    notebook, output = tmp_path / "lab.ipynb", tmp_path / f"report.{suffix}"
    nbformat.write(new_notebook(cells=cells), notebook)
    result = run_hand_in(notebook, "-o", output, "--code")
    assert result.exit_code == 0, result.output
    text = result.output + output.read_text() + BeautifulSoup(output.read_text(), "html.parser").get_text()
    leaked = [secret for secret in secrets if secret[:8] in text or secret[-8:] in text]
    assert not [cell for cell in cells[1:] if any(secret in str(cell) for secret in leaked)]
    assert "PGPASSWORD" in result.stderr


@pytest.fixture
def masker():
    source = 'password = "master"\npwd = "123456"\nsecret = "sunshine"'
    return SecretMasker(new_notebook(cells=[code(source)]))


@pytest.mark.parametrize("text", RESULTS)
def test_results_and_prose_are_unchanged(masker, text):
    assert masker.mask_text(text) == masker.mask_markdown(text) == text
    assert not masker.masked


@pytest.mark.parametrize("secret", ["Zq7x-0", "qwerty", "654321"])
def test_only_the_value_is_masked(masker, secret):
    for template in SHELL + PYTHON + FILES + MARKDOWN:
        expected = template.replace("theme=dark; sid=", "").replace("§", MASK)
        assert masker.mask_text(template.replace("§", secret)) == expected


@pytest.mark.parametrize(
    ("template", "secret"),
    [
        ("PGPASSWORD=§ psql", "123456k"),
        ("password: §", "12.05.1990"),
        ("Password= §", "qwerty"),
        ("pass=§\npass: §\n{'pass': §}", "1234567"),
        ("pass=§\ntoken=§\ntoken: §\nrefresh_token=§", "1234"),
        ("pass=§\ntoken=§", "master"),
        ('token=§\ntoken: §\npass: §\n{"token": "§"}', "admin"),
        ("token:\n§\n", "Zq7x1abc"),
        ('{"password_confirm": "§", "password2": "§"}', "admin"),
        ('{"pass": "§"}', "7654321"),
        ("sessionid=§\nBearer §", "12345"),
        ("id,user,pass\n1,ivan,§", "654321"),
        ("login('ivan', '§')", "123456"),
        ("[password: §](http://localhost)", "Zq7x1abc"),
    ],
)
def test_secrets_that_resemble_results_or_syntax_are_masked(masker, template, secret):
    assert masker.mask_text(template.replace("§", secret)) == template.replace("§", MASK)


def test_python_stays_valid(masker):
    unchanged = 'sunshine = input("Password: ") + "a"\nf(password=pw, url=f"pg://a:{pw}@db", token="data.jwt")\n'
    masked = masker.mask_code(unchanged + 'pwd = 98765\nf("password=x1", "sunshine")')
    assert masked == unchanged + f'pwd = "{MASK}"\nf("password={MASK}", "{MASK}")'
    ast.parse(masked)


def test_pictures_are_unchanged(masker):
    text = "![](sunshine.png) ![](attachment:sunshine.png) ![](data:image/png;base64,AA/eyJAAAAAAAAAAAA=)"
    assert masker.mask_markdown(text) == text
