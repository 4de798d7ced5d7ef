"""A sample run is marked as one wherever it is shown, and a recorded run shows the settings that it ran with."""

import json
import shutil
from pathlib import Path

import pytest
from fixtures.command_line import invoke
from fixtures.synthetic_runs import sample_of

import labkit
from labkit._internal import paths
from labkit.analysis.report import tables
from labkit.analysis.summaries import plain_text
from labkit.results.checkers.server_settings import describe_compared_settings, measures_commits_without_fsync
from labkit.results.schema import SettingChange
from labkit.results.schema.answer import NO_FSYNC_TAG, Answer, Caveat, KeyFigure
from labkit.results.store import SAMPLE_PHRASE, Run


@pytest.fixture
def no_own_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))


@pytest.mark.slow
@pytest.mark.usefixtures("no_own_runs")
@pytest.mark.parametrize(
    ("command", "samples"),
    [
        ("audit failover/latest --json", 1),
        ("report promotion-crash/latest --no-report --json", 1),
        ("report 7cfc1c --no-report --json", 1),
        ("run promotion-crash -p run_id=latest --no-report --json", 1),
        ("compare 777bd0 bda1f1 --no-report --json", 2),
    ],
)
def test_command_announces_each_sample_once_and_prints_only_json(
    command: str, samples: int, caplog: pytest.LogCaptureFixture
) -> None:
    assert json.loads(invoke(*command.split()).stdout)
    assert caplog.text.count(SAMPLE_PHRASE) == samples


@pytest.mark.usefixtures("no_own_runs")
def test_sample_is_marked_and_the_users_own_run_is_not(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for is_sample in (True, False):
        caplog.clear()
        run = labkit.open_run("promotion-crash/latest")
        page = run.report(tmp_path / "page.html").read_text(encoding="utf-8")
        shown = [caplog.text, str(run), run._repr_mimebundle_()["text/html"], page]
        assert [SAMPLE_PHRASE in text for text in shown] == [is_sample] * len(shown)
        assert json.loads(invoke("report", run.id, "--no-report", "--json").stdout)["sample"] == is_sample
        if is_sample:
            shutil.copytree(run.path, paths.runs_folder() / run.id)


def without_fsync(experiment: str, *nodes: str) -> Run:
    run = sample_of(experiment)
    run.record.setting_changes = [SettingChange(at_ns=1, node=node, name="fsync", value="off") for node in nodes]
    return run


@pytest.mark.parametrize(
    ("experiment", "node", "warns"),
    [
        ("quorum-commit", "pg1", True),
        ("quorum-commit", "pg2", True),  # a synchronous commit waits for the replica's flush
        ("failover", "pg1", True),
        ("streaming-replication", "pg1", True),
        ("read-consistency", "pg1", True),
        ("read-scaling", "pg1", False),
    ],
)
def test_only_runs_that_commit_warn_about_fsync(experiment: str, node: str, warns: bool) -> None:
    assert not measures_commits_without_fsync(sample_of(experiment))
    assert measures_commits_without_fsync(without_fsync(experiment, node)) == warns


def test_experiment_shows_the_replication_setting_of_its_trials_not_that_of_the_idle_cluster() -> None:
    run = sample_of("failover")
    assert run.record.nodes[0].settings["synchronous_commit"] == "off"
    shown = tables.conditions(run)["value"]
    assert (shown["synchronous_commit"], shown["synchronous_standby_names"], shown["fsync"]) == ("on", "'ANY 1'", "on")


def test_comparison_names_the_group_of_each_differing_setting() -> None:
    groups = [("A", [sample_of("read-scaling")]), ("B", [without_fsync("read-scaling", "pg1", "pg2", "pg3")])]
    settings = describe_compared_settings(groups)
    assert (settings["fsync"], settings["shared_buffers"]) == ("A: on, B: on → off", "256MB")


@pytest.mark.slow
def test_short_summary_keeps_the_settings_and_the_warning_behind_that_about_fsync() -> None:
    answer = Answer(
        question="How fast?",
        says="Fast.",
        short="fast",
        rows=tuple(KeyFigure(label=f"row {number}", measure="requests/s", value=1.0) for number in range(6)),
        doubts=(Caveat(phrase="No fsync", tag=NO_FSYNC_TAG), Caveat(phrase="Overloaded", tag="overloaded")),
        settings={"fsync": "off"},
    )
    lines = plain_text.render_summary(answer, most=8).splitlines()
    assert (len(lines), lines[-3:]) == (8, [answer.settings_line, "! No fsync.", "! Overloaded."])
