"""Every part of labkit recognizes the same secrets, and leaves ordinary names alone."""

import csv
from pathlib import Path

import pytest

import labkit
from labkit._internal import secret_masking
from labkit.importers.request_logs import log_import, log_parsing


@pytest.mark.parametrize("name", ["DB_PWD", "API_KEY", "jwt", "userPassword", "access_token"])
def test_a_secret_name_is_recognized_in_every_context(name: str) -> None:
    assert secret_masking.SECRET_KEY_FIELD.search(name)
    assert secret_masking.SECRET_VARIABLE.search(name)
    assert secret_masking.SECRET_COLUMN.search(name)
    assert secret_masking.SECRET_HTTP_FIELD.search(name)
    assert secret_masking.mask_secrets(f"{name}=hunter2") == f"{name}=***"


@pytest.mark.parametrize("key", ["key", "token_id", "session", "session_key", "passphrase", "author"])
def test_keys_of_earlier_releases_are_accepted(key: str) -> None:
    assert labkit.http("http://127.0.0.1").post("/", key=key).key == key


@pytest.mark.parametrize(("password", "shown"), [("user", "user"), ("register", "register"), ("hunter2", "***")])
def test_a_common_word_as_password_does_not_change_a_request_name(password: str, shown: str) -> None:
    request = labkit.http("http://127.0.0.1").post(f"/{password}/new", json={"password": password})
    assert request.name == f"POST /{shown}/new"


@pytest.mark.parametrize(
    "quoted",
    [
        '{"token":"plum42kettle"}',
        '{"sessionId": "plum42ket',
        r'{"body": "{\"jwt\":\"plum42kettle\"}"}',
        "{'token': 'plum42kettle'}",
        "<token>plum42kettle</token>",
        "Authorization: Bearer plum42kettle",
        "Set-Cookie: sid=plum42kettle",
        "/verify/eyJhbGciOiJI.plum42kettle.x",
    ],
)
def test_tokens_in_imported_messages_and_labels_are_masked(quoted: str, tmp_path: Path) -> None:
    with (file := tmp_path / "a.jtl").open("w", encoding="utf-8", newline="") as opened:
        opened.write("timeStamp,elapsed,label,responseCode,success,failureMessage\n")
        csv.writer(opened).writerows(
            [1_700_000_000_000 + 101 * n, 15, f"Basic search {quoted}", 200, "false", f"got {quoted}"] for n in range(9)
        )
    row = log_import.read_log("jmeter", file, "label", "utf-8", split=False).tests[0].rows.iloc[0]
    assert row["workload"].startswith("Basic search ")
    assert row["error"].startswith("got ")
    assert "plum42" not in row["workload"] + row["error"]


def test_plain_labels_keep_their_names_and_secrets_in_labels_are_masked(tmp_path: Path) -> None:
    plain = ["Get token: /api/v1/login", "Reset password: step1", "Reset password: step2", "01_Change password: form2"]
    plain += ["Token: http://localhost:8080/oauth2/token", "Bearer OAuth2", "Refresh token: 401", "pass=1", "pass=2"]
    plain += ["login token=expired", "login token=${token}", "Get token: client_credentials_grant", "password: шаг1"]
    plain += ["Obtain token: user15", "Получить token: сервер1", "JWT: ES256", "Get token: /realms/k8s/12345/token"]
    plain += ["Wrong password: 401", "First pass: 100users", "Change password: step2a"]
    secret = {"password: ": "hunter2", "Reset password: ": "qwerty123", "token=": "admin", "pass=": "1234567"}
    secret |= {"Get token: ": "/9j4AAQSkZJRg", "Bearer ": "9f86d081-884c", "pwd=": "12.05.90"}
    secret |= {"Token: ": "plum42kettle", "X-Auth-Token: ": "dev1", "Change password: ": "qwerty12", "jwt: ": "abc123"}
    labels = [*plain, *map("".join, secret.items())]
    columns = log_parsing.ArrowColumnBuilder(tmp_path, ["label"])
    for line, label in enumerate(labels):
        columns.add([label], line)
    names = columns.finish(["label"]).parse_workload_names("label")
    assert list(names) == [*plain, *(f"{start}***" for start in secret)]
