"""A run shows the server settings that decide its result, and warns if it measured commits without fsync."""

import labkit
from labkit.analysis.summaries import plain_text
from labkit.clusters.waiting import wait_until
from labkit.results.checkers.server_settings import NO_FSYNC_WARNING
from labkit.results.schema.answer import NO_FSYNC_TAG
from labkit.results.store import Run, read_run


def warns_about_fsync(run: Run) -> bool:
    return NO_FSYNC_TAG in [warning.tag for warning in run.answer.doubts]


def test_run_shows_its_settings_and_warns_only_about_commits_without_fsync() -> None:
    with labkit.cluster(replicas=1, settings={"fsync": "off"}) as cluster:
        primary, replica = cluster.nodes
        primary.sql("CREATE TABLE counted (n int); GRANT ALL ON counted TO PUBLIC")
        short = {"rate": 50, "connections": 2, "duration_s": 0.5, "warmup_s": 0}
        reads = labkit.load_test(cluster, "SELECT count(*) FROM counted", **short)
        assert reads.settings == primary.settings(["fsync", "synchronous_commit", "full_page_writes", "shared_buffers"])

        cluster.synchronous("ANY", 1)
        cluster.delay(replica, 2)
        standbys = primary.settings(["synchronous_standby_names"])["synchronous_standby_names"]
        script = labkit.load_test(cluster, "INSERT INTO counted VALUES (1)", **short)

        for node in cluster.nodes:
            node.configure({"fsync": "on"})
        with labkit.background_load(cluster, "insert", rate=50, connections=2) as durable:
            cluster.delay(replica, 5)
            cluster.heal()
            replica.configure({"recovery_min_apply_delay": "10ms"})
            wait_until(lambda: len(primary.sql("SELECT 1 FROM labkit_inserts")) > 0, 30, "a commit")
        with labkit.background_load(cluster, "insert", rate=50, connections=2) as changed:
            primary.sql("ALTER SYSTEM SET fsync = off")  # not an operation that the load is notified of
            primary.reload()
            wait_until(lambda: primary.settings(["fsync"]) == {"fsync": "off"}, 30, "the reload")

    assert list(map(warns_about_fsync, (reads, script, durable.run, changed.run))) == [False, True, False, True]
    assert script.passed
    assert script.settings["synchronous_standby_names"] == f"'{standbys}'"
    assert script.settings["network delay"] == "2ms (pg2)"
    assert durable.run.settings["network delay"] == "2ms → 5ms → 0 (pg2)"
    assert durable.run.settings["recovery_min_apply_delay"] == "0 → 10ms"
    assert read_run(changed.run.path).settings["fsync"] == "on → off (pg1) / on (pg2)"

    assert script.warnings[0] == f"{NO_FSYNC_WARNING}."
    terminal = plain_text.render_summary(script.answer)
    page, notebook = script.report().read_text(encoding="utf-8"), script._repr_mimebundle_()["text/html"]
    for shown in (str(script), str(script.answer), terminal, page, notebook):
        for text in (NO_FSYNC_WARNING, standbys, "shared_buffers = 32MB", "2ms (pg2)"):
            assert text in " ".join(shown.split())
