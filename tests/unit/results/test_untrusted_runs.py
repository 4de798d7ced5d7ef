"""Reading an untrusted run harms neither the reader's files nor the terminal."""

import json
import os
from collections.abc import Callable
from pathlib import Path

import nbformat
import pytest
from fixtures.command_line import invoke

from labkit._internal import paths
from labkit.course.runtime import headless
from labkit.course.site import gallery, notebook_cache, run_collection
from labkit.errors import RunUnreadable
from labkit.results.schema import events
from labkit.results.store import Run, read_run

CLEAR = "\x1b[2J"


@pytest.fixture
def run(make_run: Callable[..., Run], monkeypatch: pytest.MonkeyPatch) -> Run:
    made = make_run(rounds=1)
    monkeypatch.setattr(paths, "runs_folder", lambda: made.path.parents[1])
    return made


@pytest.mark.parametrize("name", ["derived", "derived/blocks.csv", "logs/pg1.log", "ops/more.parquet", ".driven"])
def test_commands_refuse_a_run_that_contains_a_symlink(run: Run, tmp_path: Path, name: str) -> None:
    (own := tmp_path / "own").mkdir()
    (own / "blocks.csv").write_text("mine")
    (link := run.path / name).parent.mkdir(exist_ok=True)
    link.symlink_to(own if name == "derived" else own / "blocks.csv")
    for command in (["report"], ["export", "--format", "blocks"], ["audit"], ["compare", str(run.path)]):
        done = invoke(*command, str(run.path))
        assert done.exit_code == 2
        assert f"{name} is a link" in done.stderr
    assert [file.read_text() for file in own.iterdir()] == ["mine"]


def edit(run: Run, **entries: object) -> None:
    file = run.path / "run.json"
    file.write_text(json.dumps(json.loads(file.read_bytes()) | {"seal": None} | entries))


@pytest.mark.parametrize(
    ("harm", "message"),
    [
        (lambda run: edit(run, digests={"/dev/zero": "sha256:0"}), "not the name of a file inside the run"),
        (lambda run: edit(run, scripts={"../../mine": "sha256:0"}), "not the name of a file inside the run"),
        (lambda run: os.mkfifo(run.path / "ops" / "more.parquet"), "is a pipe or a device"),
        (lambda run: os.truncate(run.path / "run.json", 2**27), "larger than 64 MiB"),
        (lambda run: os.truncate(next(run.path.glob("ops/*")), 2**40), "holds sparse files"),
        (lambda run: edit(run, epoch={"utc": "x", "monotonic_ns": 0}), "epoch.utc: Invalid isoformat"),
    ],
)
def test_run_with_unsafe_paths_special_files_or_invalid_fields_is_unreadable(
    run: Run, harm: Callable[[Run], None], message: str
) -> None:
    harm(run)
    with pytest.raises(RunUnreadable, match=message):
        read_run(run.path)


@pytest.mark.slow
@pytest.mark.parametrize("where", ["workload", "directory"])
def test_a_run_with_a_control_character_in_a_name_is_listed_as_unreadable(run: Run, where: str) -> None:
    path = run.path.rename(f"{run.path}{CLEAR}") if where == "directory" else run.path
    if where == "workload":
        run.update(blocks=[block.with_changes(workload=f"a{CLEAR}") for block in run.blocks])
    listed, refused = invoke("runs", "-n", "1").stdout, invoke("report", str(path)).stderr
    found = run_collection.collect_runs([str(path.parent)])[-1]
    assert isinstance(found, run_collection.UnreadableRun)
    assert "unreadable" in listed
    for text in (refused, gallery.build_unreadable_run_card(found).heading):
        assert r"\x1b[2J'" in text
        assert "control character" in text
        assert "\x1b" not in text


@pytest.mark.before_release
@pytest.mark.slow
def test_site_build_survives_any_exception_from_one_run(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nbformat.write(nbformat.v4.new_notebook(), notebook := tmp_path / "drawn.ipynb")
    long = read_run(run.path.rename(run.path.with_name("n" * 250)))
    card = gallery.write_report_and_build_card(run_collection.RunWithMachineName(long, "ann"), notebook, tmp_path)
    assert card.state == "unreadable"
    assert "too long" in card.heading
    monkeypatch.setattr(headless, "execute_lesson", lambda *_, **__: 1 / 0)
    assert "ZeroDivisionError" in notebook_cache._execute_job(notebook, (), tmp_path / "place")
    monkeypatch.setattr(run_collection, "read_run", lambda _: 1 / 0)
    assert all(
        isinstance(each, run_collection.UnreadableRun) for each in run_collection.collect_runs([str(long.path.parent)])
    )


def test_table_with_a_control_character_in_a_node_name_is_unreadable(run: Run) -> None:
    with run.open_table_writer("samples") as writer:
        writer.write({"t_ns": [0], "node": [CLEAR], "metric": ["load1"], "value": [0.0]})
    with pytest.raises(RunUnreadable, match="control character"):
        run.table("samples")


@pytest.mark.slow
def test_control_characters_in_messages_are_escaped_on_reading(run: Run) -> None:
    run.set_status("started")
    run.record_event(events.SamplerFailed(reason=CLEAR))
    run.set_status("failed", f"the server said\n{CLEAR}")
    again = read_run(run.path)
    assert again.problem == "the server said\n\\x1b[2J"
    assert again._events_of(events.SamplerFailed)[0].reason == r"\x1b[2J"
