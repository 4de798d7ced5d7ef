"""Patroni's configuration, log parsing and health check. The logs are from Patroni 4.1.5 with PostgreSQL 18.6."""

import os
import stat
import subprocess
import sys
from importlib import metadata
from pathlib import Path
from typing import NoReturn

import pytest
import yaml
from fixtures.clusters import folder_for_servers
from fixtures.optional_programs import needs

from labkit._internal.remedies import Remedy
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters.providers.embedded.state import NodeState
from labkit.clusters.system import server_account
from labkit.errors import BadInput, ProviderUnavailable
from labkit.managers.managed_cluster import FailoverLogEntry
from labkit.managers.manager_metadata import FASTEST_PRESET, PATRONI
from labkit.managers.patroni import cluster, configuration, etcd, python_interpreter

POSTGRES_KILLED = {
    "pg1": """\
2026-12-17 17:27:19,943 INFO: no action. I am (pg1), the leader with the lock
2026-12-17 17:27:20,085 WARNING: Postgresql is not running.
2026-12-17 17:27:20,208 INFO: Got response from pg2 http://127.0.0.1:20481/patroni: {"state": "running"}
2026-12-17 17:27:20,215 INFO: Got response from pg3 http://127.0.0.1:20382/patroni: {"state": "running"}
2026-12-17 17:27:20,087 INFO: Lock owner: pg1; I am pg1
2026-12-17 17:27:20,216 INFO: Primary crashed. Failing over.
2026-12-17 17:27:20,216 INFO: Demoting self (immediate)
2026-12-17 17:27:20,434 INFO: Leader key released
2026-12-17 17:27:22,493 INFO: stopped PostgreSQL to fail over after a crash
2026-12-17 17:27:22,495 INFO: Lock owner: pg2; I am pg1
""",
    "pg2": """\
2026-12-17 17:27:19,752 INFO: no action. I am (pg2), a secondary, and following a leader (pg1)
2026-12-17 17:27:20,150 INFO: establishing a new patroni restapi connection to postgres
2026-12-17 17:27:20,370 INFO: Got response from pg1 http://127.0.0.1:20908/patroni: {"state": "stopped"}
2026-12-17 17:27:20,370 WARNING: Request failed to pg1: GET http://127.0.0.1:20908/patroni ('xlog')
2026-12-17 17:27:20,524 INFO: promoted self to leader by acquiring session lock
server promoting
2026-12-17 17:27:21,351 INFO: Lock owner: pg2; I am pg2
2026-12-17 17:27:21,442 INFO: updated leader lock during promote
""",
}
NODE_KILLED = {
    "pg1": """\
2026-12-17 17:27:54,408 INFO: no action. I am (pg1), a secondary, and following a leader (pg2)
2026-12-17 17:27:54,796 WARNING: Request failed to pg2: GET http://127.0.0.1:20481/patroni (HTTPConnectionPool(…))
2026-12-17 17:27:54,845 INFO: Got response from pg3 http://127.0.0.1:20382/patroni: {"state": "running"}
server promoting
2026-12-17 17:27:54,994 INFO: promoted self to leader by acquiring session lock
2026-12-17 17:27:54,995 INFO: Lock owner: pg1; I am pg1
""",
    "pg2": """\
2026-12-17 17:27:34,753 INFO: no action. I am (pg2), the leader with the lock
2026-12-17 17:27:57,717 INFO: Using default value thread_stack_size = 524288
2026-12-17 17:27:58,296 WARNING: Postgresql is not running.
2026-12-17 17:27:58,296 INFO: Lock owner: pg1; I am pg2
""",
}
SERVER = """\
2026-12-17 17:27:08.539 UTC [9876]  00000 LOG:  database system is ready to accept read-only connections
2026-12-17 17:27:20.560 UTC [9890]  00000 LOG:  selected new timeline ID: 3
2026-12-17 17:27:20.751 UTC [9876]  00000 LOG:  database system is ready to accept connections
"""


def parse_phases(logs: dict[str, str]) -> list[tuple[str, str, str]]:
    """Return the node, phase and second within the minute of each log entry, in time order."""
    entries = [each for node, text in logs.items() for each in cluster.parse_patroni_log(node, text.splitlines())]
    return [(each.node, each.phase, f"{each.at_s % 60:.3f}") for each in sorted(entries, key=lambda each: each.at_s)]


def test_killed_postgres_is_first_detected_by_its_own_agent() -> None:
    assert parse_phases(POSTGRES_KILLED) == [
        ("pg1", "detected", "20.085"),
        ("pg1", "detected", "20.208"),
        ("pg2", "detected", "20.370"),
        ("pg2", "elected", "20.524"),
    ]


def test_killed_node_is_detected_at_lease_expiry_and_not_when_it_restarts() -> None:
    assert parse_phases(NODE_KILLED) == [("pg1", "detected", "54.796"), ("pg1", "elected", "54.994")]


def test_partitioned_primary_detects_the_fault_itself() -> None:
    lines = "2026-12-17 17:52:15,883 INFO: demoting self because DCS is not accessible and I was a leader\n"
    assert parse_phases({"pg1": lines}) == [("pg1", "detected", "15.883")]


def test_promotion_time_is_read_from_the_postgres_log() -> None:
    (entry,) = cluster.parse_postgres_log("pg2", SERVER.splitlines())
    assert entry == FailoverLogEntry(1797528440.751, "pg2", "promoted", entry.text)
    assert entry.text.endswith("ready to accept connections")


def test_invalid_timings_are_refused_rather_than_adjusted() -> None:
    """Patroni itself would silently adjust the timings until they are consistent."""
    assert PATRONI.resolve_timings(FASTEST_PRESET, {"ttl": 25}) == PATRONI.resolve_timings(FASTEST_PRESET) | {"ttl": 25}
    for changed, problem in {
        "ttl": "ttl is 5, Patroni needs 20 or more",
        "loop_wait": "raise ttl to 31",
        "patience": "'patience' is not a timing of Patroni; there are: ttl, loop_wait",
    }.items():
        with pytest.raises(BadInput, match=problem):
            PATRONI.resolve_timings(FASTEST_PRESET, {changed: 25 if changed == "loop_wait" else 5})
    with pytest.raises(BadInput, match=r"'quick'.*default, fastest, pigsty-fast"):
        PATRONI.resolve_timings("quick")


@pytest.mark.parametrize(
    ("wanted", "mode", "strict", "k"),
    [
        (SyncReplicationSetting("off"), False, False, None),
        (SyncReplicationSetting("FIRST", 2, "on"), True, True, 2),
        (SyncReplicationSetting("ANY", 1, "remote_apply"), "quorum", True, 1),
    ],
)
def test_replication_setting_maps_to_patroni_synchronous_mode(
    wanted: SyncReplicationSetting, mode: object, strict: bool, k: int | None
) -> None:
    before = configuration.build_dynamic_config(
        PATRONI.resolve_timings(), {"wal_level": "replica"}, SyncReplicationSetting("ANY", 2, "on")
    )
    after = configuration.merge_config(before, configuration.build_sync_config(wanted))
    assert (after["synchronous_mode"], after["synchronous_mode_strict"]) == (mode, strict)
    assert after.get("synchronous_node_count") == k
    assert after["postgresql"]["parameters"] == {"wal_level": "replica", "synchronous_commit": wanted.level}
    assert after["ttl"] == 30


def test_node_config_listens_on_loopback_and_requires_passwords(tmp_path: Path) -> None:
    passwords = {name: f"secret of {name}" for name in ("labkit_admin", "labkit_replication", "patroni", "etcd")}
    node = NodeState("pg1", 20001, tmp_path / "pg1")
    text = configuration.render_node_config(
        "lab",
        node,
        tmp_path,
        passwords,
        rest_port=20002,
        etcd=["127.0.0.1:20003"],
        etcd_user="root",
        server=("127.0.2.1", 20001),
        rest=("127.0.2.1", 20002),
    )
    content = yaml.safe_load(text)
    assert (content["restapi"]["listen"], content["postgresql"]["listen"]) == ("127.0.0.1:20002", "127.0.0.1:20001")
    assert content["postgresql"]["connect_address"] == "127.0.2.1:20001"
    used = [content["restapi"]["authentication"], content["etcd3"], *content["postgresql"]["authentication"].values()]
    assert sorted(each["password"] for each in used) == sorted(passwords.values())


def test_wrapper_sends_postgres_stderr_to_the_server_log(tmp_path: Path) -> None:
    node = NodeState("pg1", 20001, tmp_path / "it's here")
    node.folder.mkdir()
    server = tmp_path / "postgres"
    server.write_text('#!/bin/sh\necho "$@"; echo a line >&2\n', encoding="utf-8")
    starter = configuration.get_wrapper_script_path(node.folder)
    starter.write_text(configuration.render_wrapper_script(node, tmp_path), encoding="utf-8")
    for file in (server, starter):
        file.chmod(file.stat().st_mode | stat.S_IXUSR)
    for _ in range(2):
        ran = subprocess.run([starter, "--version", "a b"], capture_output=True, text=True, check=True)
        assert (ran.stdout, ran.stderr) == ("--version a b\n", "")
    assert node.log_file.read_text(encoding="utf-8") == "a line\na line\n"


def test_missing_labkit_python_interpreter_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_PYTHON", "/nowhere/python3")
    with pytest.raises(ProviderUnavailable, match=r"/nowhere/python3: No such file") as refused:
        python_interpreter.find_interpreter(server_account.choose_server_account())
    assert "LABKIT_PYTHON" in str(refused.value)


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root runs the servers as another user")
@needs("patroni")
@pytest.mark.parametrize("link", ["file", "folder"])
def test_interpreter_behind_a_link_in_a_private_folder_is_replaced(monkeypatch, tmp_path, link):
    python = Path(sys.executable).resolve()
    target = python if link == "file" else python.parent
    tmp_path.chmod(0o700)
    (tmp_path / "link").symlink_to(target)
    user = server_account.choose_server_account()
    with folder_for_servers(None) as public:
        (public / "link").symlink_to(tmp_path / "link")
        monkeypatch.setattr(sys, "executable", str(public / "link" / python.relative_to(target)))
        program = python_interpreter._find_interpreter_cached.__wrapped__(user, "").program
        assert subprocess.run([program, "-V"], check=False, **user.subprocess_user_options).returncode == 0


def test_missing_patroni_error_names_the_packages_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate labkit installed without its extra: every interpreter runs, but none has Patroni."""

    def none(name: str) -> NoReturn:
        raise metadata.PackageNotFoundError(name)

    monkeypatch.delenv("LABKIT_PYTHON", raising=False)
    monkeypatch.setattr(metadata, "version", none)
    monkeypatch.setattr(metadata, "distribution", none)
    without = python_interpreter._ProbeResult(
        python=sys.version_info[:2], problem="ModuleNotFoundError: No module named 'patroni'"
    )
    monkeypatch.setattr(python_interpreter, "_probe_interpreter", lambda *_: without)
    python_interpreter._find_interpreter_cached.cache_clear()
    with pytest.raises(ProviderUnavailable, match=r"Patroni.*not installed") as refused:
        python_interpreter.find_interpreter(server_account.choose_server_account())
    assert refused.value.remedy == Remedy("install", packages=python_interpreter.PACKAGES)


def test_missing_or_outdated_etcd_error_names_the_requirement(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ProviderUnavailable, match=r"etcd.*not installed.*etcd-server"):
        etcd.find_etcd()
    old = tmp_path / "etcd"
    old.write_text("#!/bin/sh\necho etcd Version: 3.3.25\n", encoding="utf-8")
    old.chmod(0o755)
    with pytest.raises(ProviderUnavailable, match=r"3\.3\.25 .*too old.*3\.4"):
        etcd.find_etcd()


def a_member(name: str, role: str = "replica", **facts: object) -> dict[str, object]:
    state = "running" if role == "leader" else "streaming"
    return {"name": name, "role": role, "state": state, "timeline": 2} | facts


@pytest.mark.parametrize(
    ("second", "third", "mode", "lacks"),
    [
        (a_member("pg2"), a_member("pg3"), False, ""),
        (a_member("pg2"), a_member("pg3", timeline=1), False, "pg3: streaming, timeline 1 (of 2)"),
        (a_member("pg2"), a_member("pg3", state="starting"), False, "pg3: starting, timeline 2"),
        (a_member("pg2"), a_member("pg3", "leader"), False, "pg1 is primary, Patroni's leader is pg1, pg3"),
        (a_member("pg2"), a_member("pg4"), False, "Patroni does not know pg3"),
        (a_member("pg2"), a_member("pg3"), "quorum", "currently: none"),
        (a_member("pg2", "quorum_standby"), a_member("pg3"), "quorum", "currently: pg2"),
        (a_member("pg2", "quorum_standby"), a_member("pg3", "quorum_standby"), "quorum", ""),
        (a_member("pg2", "quorum_standby"), a_member("pg3", tags={"failover_priority": 0}), "quorum", ""),
        (a_member("pg2", "sync_standby"), a_member("pg3"), True, ""),
    ],
)
def test_cluster_is_healthy_only_when_ready_for_a_failover(
    second: dict[str, object], third: dict[str, object], mode: object, lacks: str
) -> None:
    """Patroni promotes no replica until it has recorded the synchronous standbys in the DCS."""
    members = [a_member("pg1", "leader"), second, third]
    config = {"synchronous_mode": mode, "synchronous_node_count": 1 if mode else None}
    found = cluster.find_health_problem(members, config, ["pg1", "pg2", "pg3"], "pg1", ["pg2", "pg3"], 2)
    assert lacks in found
    assert bool(found) == bool(lacks)


def test_member_that_patroni_5_reports_as_promoted_is_the_leader():
    members = [a_member("pg1", "promoted", state="running"), a_member("pg2")]
    assert cluster.find_health_problem(members, {}, ["pg1", "pg2"], "pg1", ["pg2"], 2) == ""
