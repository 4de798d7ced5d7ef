"""Custom scripts in experiments: on labkit's clusters with their own tables, and read-only on attached servers."""

from collections.abc import Mapping
from pathlib import Path

import pytest
from fixtures.clusters import MakeCluster
from fixtures.command_line import invoke
from fixtures.run_command import with_parameters

import labkit
from labkit.clusters.cluster import Cluster
from labkit.errors import BadInput
from labkit.experiments.routing import figures
from labkit.experiments.routing.failure_stats import summarize_failure_trials
from labkit.results.schema import LoadBlock

QUICK = {"rounds": 1, "duration_s": 1, "warmup_s": 0.1, "vus": 8, "connections": 8}
QUICK |= {"think_s": 0.03, "interventions_s": 0, "repeat_disturbed": 0}

pytestmark = [pytest.mark.before_release, pytest.mark.usefixtures("steady")]

CHECKS_SESSION_SETTINGS = """\
-- values town from SELECT name FROM towns WHERE current_setting('client_connection_check_interval') = '500ms'
SELECT name, now() FROM towns WHERE name = :town
AND current_setting('default_transaction_read_only') = 'on' AND current_setting('statement_timeout') = '7s'
AND current_setting('application_name') = 'labkit';
-- expect rows=1
"""


def dry_run(asked: Mapping[str, object]) -> str:
    """Return the output of `labkit run read-scaling --dry-run`."""
    pairs = (f"{name}={value}" for name, value in asked.items())
    return invoke("run", "read-scaling", "--dry-run", *with_parameters(*pairs)).output


@pytest.fixture
def attached_cluster(make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """An attached primary and replica, with a user who may access one table and see the lag."""
    made = make_cluster(replicas=1)
    with made.primary().session() as connection:
        connection.execute("CREATE TABLE towns AS SELECT * FROM (VALUES ('Riga'), ('Tartu')) AS t (name)")
        connection.execute("CREATE ROLE reader LOGIN PASSWORD 'read'")
        connection.execute("GRANT pg_monitor TO reader")
        connection.execute("GRANT CONNECT ON DATABASE labkit TO reader")
        connection.execute("GRANT USAGE ON SCHEMA public TO reader")
        connection.execute("GRANT SELECT, INSERT ON towns TO reader")
    for node in made.nodes:
        folder = Path(str(node.control.describe_location()["log"])).parent
        with (folder / "pg_hba.conf").open("a", encoding="utf-8") as file:
            file.write("host all all samehost scram-sha-256\n")
        node.reload()
    made.wait_for_catchup(20)
    strings = (f"postgresql://reader:read@{node.host}:{node.port}/labkit" for node in made.nodes)
    monkeypatch.setenv("LABKIT_ATTACH", " ".join(strings))
    return made


def test_scripts_on_attached_servers_run_read_only_as_an_unprivileged_user(
    attached_cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (script := tmp_path / "towns.sql").write_text(CHECKS_SESSION_SETTINGS, encoding="utf-8")
    there = {"provider": "attach", "replicas": 1, "timeout_s": 7, "workload": str(script)} | QUICK
    shown = dry_run(there)
    assert "towns.sql only reads" in shown
    assert "SET default_transaction_read_only = on" in shown
    assert (
        f"replicas-round-robin: 8 to pg2 ({attached_cluster.node('pg2').host}:{attached_cluster.node('pg2').port})"
        in shown
    )

    run = labkit.read_scaling(labkit.ReadScaling.build(there))
    assert "load on the attached servers" in capsys.readouterr().out
    assert {(block.workload, block.arm, *block.sqlstates) for block in run.blocks} == {
        ("towns.sql", "primary-only"),
        ("towns.sql", "replicas-round-robin"),
    }
    assert (run.path / "logs" / "towns.sql.log").read_text(encoding="utf-8") == CHECKS_SESSION_SETTINGS
    assert "towns.sql" in str(labkit.tables.headline(run))

    harmless = "SELECT set_config('default_transaction_read_only', 'off', false);\nDO $$ BEGIN END $$;"
    script.write_text(harmless, encoding="utf-8")
    with pytest.raises(BadInput, match=r"towns\.sql:1: .*to write.*`setup`"):
        labkit.read_scaling(labkit.ReadScaling.build(there))
    script.write_text("-- values name from SELECT 1; DELETE FROM towns RETURNING name\nSELECT :name::text;")
    with pytest.raises(BadInput, match=r"towns\.sql:1:29: syntax error"):
        labkit.read_scaling(labkit.ReadScaling.build(there))
    script.write_text("BEGIN ISOLATION LEVEL SERIALIZABLE;\nSELECT 1;\nEND;")
    with pytest.raises(BadInput, match=r"towns\.sql:1: pg2.*serializable"):
        labkit.read_scaling(labkit.ReadScaling.build(there))
    script.write_text("SELECT pg_current_wal_lsn();")
    with pytest.raises(BadInput, match=r"towns\.sql:1: pg2.*WAL control"):
        labkit.read_scaling(labkit.ReadScaling.build(there))
    script.write_text(
        "\\set t 1\nSELECT 1,\n 2 FROM villages;\nSELECT 1 / 0;\nSELECT * FROM :t;\nDELETE FROM towns;",
        encoding="utf-8",
    )
    with pytest.raises(BadInput) as refused:
        labkit.read_scaling(labkit.ReadScaling.build(there))
    assert "variable" in refused.value.problems[2]
    assert [problem.partition(";")[0] for problem in refused.value.problems] == [
        'workload: towns.sql:3:9: relation "villages" does not exist',
        "workload: towns.sql:4: division by zero",
        'workload: towns.sql:5:15: syntax error at or near ":t"',
        "workload: towns.sql:6: permission denied for table towns",
    ]
    script.write_text("INSERT INTO towns VALUES ('Narva');", encoding="utf-8")
    alone = there | {"arms": "primary-only"}
    with pytest.raises(BadInput, match=r"`setup`.*only reads"):
        labkit.read_scaling(labkit.ReadScaling.build(alone))
    assert "towns.sql writes" in dry_run(alone | {"setup": "none"})  # though the user may not make tables
    with pytest.raises(BadInput, match=r"200 to pg1.*primary-only.*labkit uses"):
        labkit.read_scaling(labkit.ReadScaling.build(there | {"connections": 200}))


def test_write_scripts_go_to_the_primary_and_read_scripts_to_the_nodes_under_test(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("labkit.kit.explain_statements.EXPLAIN_BUDGET_S", 0.01)
    made = make_cluster(replicas=1)
    asked = {"cluster": "own", "replicas": 1, "workload": "simple-update", "setup": "1"} | QUICK
    shown = dry_run(asked)
    assert "setup 1 creates tables" in shown
    with pytest.raises(BadInput) as refused:
        labkit.read_scaling(labkit.ReadScaling.build(asked))
    assert refused.value.problems[0] == "workload: simple-update:6: cannot execute UPDATE in a read-only transaction"
    assert "replicas-round-robin" in str(refused.value.remedies)

    shown = dry_run(asked | {"workload": "select-only", "setup": "none"})
    assert "SET statement_timeout = 30000" in shown  # or late queries would overlap the next block
    assert "read_only" not in shown

    run = labkit.read_scaling(
        labkit.ReadScaling.build(asked | {"workload": "select-only@3,simple-update", "processes": 2})
    )
    assert {(block.workload, *block.sqlstates) for block in run.blocks} == {("select-only@3,simple-update@1",)}
    alone, apart = run.blocks
    assert (alone.connections, apart.connections) == ({"pg1": 8}, {"pg2": 4, "pg1": 4})
    ops = run.table("ops")
    nodes = ops[ops["block"] == apart.block]["node"].value_counts()
    ran = run.table("scripts", block=apart.block)["script"].value_counts()
    assert (nodes["pg2"], nodes["pg1"]) == (ran["select-only"], ran["simple-update"])
    assert ran["select-only"] > ran["simple-update"] > 0
    scripts = labkit.frames.scripts(run)
    assert scripts["script"].tolist() == ["select-only", "simple-update"] * 2
    assert scripts["requests"].sum() == labkit.headline(run)["requests"].sum()
    assert "replicas: select-only " in str(labkit.verdicts(run))
    with made.primary().session() as connection:
        (noted,) = connection.execute("SELECT count(*) FROM pgbench_history").fetchone() or (0,)
    assert noted == (run.table("scripts")["script"] == "simple-update").sum()


def test_routing_experiment_accepts_custom_read_scripts(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """Both in steady state and while a replica is killed."""
    make_cluster(replicas=2)
    (script := tmp_path / "now.sql").write_text("SELECT now();", encoding="utf-8")
    asked = {"cluster": "own", "routes": "round-robin,libpq", "conditions": "alike", "trials": 1, "setup": "1"}
    asked |= {"troubles": "killed", "before_s": 0.5, "trouble_s": 0.5, "after_s": 1, "rate": 20}
    asked |= {"rounds": 1, "block_s": 0.3, "vus": 8, "connections": 4, "repeat_disturbed": 0}
    run = labkit.routing(labkit.Routing.build(asked | {"workload": f"select-only@3,{script}"}))
    steady_blocks = {
        (block.workload, block.arm, *block.sqlstates) for block in run._blocks_of(LoadBlock) if block.counts_in_results
    }
    assert steady_blocks == {("select-only@3,now.sql@1, replicas alike", route) for route in ("round-robin", "libpq")}
    assert [ax.get_title() for ax in figures.plot_steady_state_throughput(run).axes] == ["select-only@3,now.sql@1"]
    tried = summarize_failure_trials(run).set_index("route")
    assert tried.loc["libpq", "trials"] == 1
    with pytest.raises(BadInput, match="simple-update writes"):
        labkit.routing(labkit.Routing.build(asked | {"workload": "select-only,simple-update", "setup": "none"}))
