"""Loads name a synchronous_standby_names that matches no replica, and still run if they can."""

import re
import socket

import pytest
from fixtures.api_server import serve_api

import labkit
from labkit.clusters.waiting import wait_until
from labkit.errors import Declined, LoadError, WaitTimeout
from labkit.kit import http_api

pytestmark = pytest.mark.usefixtures("lab_data")
CAUSE = r'synchronous_standby_names = .*db-replica-1.*application_name "pg2"'
SHORT = {"vus": 1, "think_s": 0.02, "duration_s": 0.5, "warmup_s": 0}


@pytest.fixture(scope="module")
def servers():
    with labkit.cluster(replicas=1) as cluster:
        yield cluster


@pytest.fixture
def misnamed(servers):
    primary = servers.primary()
    with pytest.warns(UserWarning, match="db-replica-1"):
        primary.configure({"synchronous_standby_names": 'ANY 1 ("db-replica-1")', "synchronous_commit": "on"})
    wait_until(lambda: list(primary.sql("TABLE pg_stat_replication").sync_state) == ["async"], 30, "the reload")
    return servers


@pytest.fixture
def hanging_api():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield labkit.http(f"http://127.0.0.1:{listener.getsockname()[1]}")


def test_inserts_wait_with_a_warning_until_its_advice_is_followed(misnamed, capsys):
    with labkit.background_load(misnamed, "insert", vus=1, think_s=0.02) as writes:
        warning = capsys.readouterr().out
        assert re.search(CAUSE, warning)
        with pytest.raises(WaitTimeout, match=CAUSE):
            writes.wait_for_acknowledged(1000, deadline_s=0)
        (names,) = re.findall("list (.*) in synchronous_standby_names", warning)
        misnamed.primary().configure({"synchronous_standby_names": f"ANY 1 ({names})"})
        writes.wait_for_acknowledged()


def test_a_script_that_writes_is_declined(misnamed):
    with pytest.raises(Declined, match=CAUSE):
        labkit.load_test(misnamed, "CREATE TABLE notes (id int);", **SHORT)


def test_a_trial_write_without_a_response_names_the_setting(misnamed, hanging_api, monkeypatch):
    monkeypatch.setattr(http_api, "_SEND_TIMEOUT_S", 0.1)
    with pytest.raises(LoadError, match=CAUSE):
        labkit.load_test(misnamed, hanging_api.post("/register", json={}, key="id"), **SHORT)


def test_the_summary_of_failed_writes_names_the_setting(misnamed, hanging_api):
    run = labkit.load_test(misnamed, hanging_api.post("/register", json={}), timeout_s=1, **SHORT)
    assert re.search(CAUSE, " ".join(str(labkit.open_run(run.path)).split()))


def test_http_writes_that_do_not_wait_still_run(misnamed, capsys):
    with serve_api() as server:
        register = labkit.http(server.url).post("/register", json={}, key="id")
        with labkit.background_load(misnamed, register, vus=1, think_s=0.02) as writes:
            writes.wait_for_acknowledged()
    assert re.search(CAUSE, capsys.readouterr().out)


def test_reads_and_local_commits_get_no_warning(misnamed, capsys):
    with serve_api() as server:
        labkit.load_test(misnamed, labkit.http(server.url).post("/ok", json={}, read_only=True), **SHORT)
    labkit.load_test(misnamed, "SELECT 1", **SHORT)
    misnamed.primary().configure({"synchronous_commit": "local"})
    labkit.load_test(misnamed, "insert", **SHORT)
    assert "synchronous_standby_names" not in capsys.readouterr().out
