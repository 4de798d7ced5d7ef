"""Run records round-trip, and the error for a damaged file names the invalid field."""

import inspect
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from fixtures.run_records import a_load, a_trial
from fixtures.synthetic_runs import edit, sample_of
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import ValidationError
from releases import lists

from labkit._internal import paths
from labkit._internal.names import LOAD_TEST
from labkit.analysis import run_answers
from labkit.errors import RunUnreadable
from labkit.experiments import catalogue
from labkit.experiments.quorum_commit import findings as quorum_commit
from labkit.results import event_types
from labkit.results.schema import (
    BLOCK_CLASSES,
    BuiltinFailoverBlock,
    Event,
    PromotionAttemptBlock,
    RunRecord,
    StoredModel,
    events,
    trial_events,
)
from labkit.results.store import Run, RunStore, read_run

RUN_FORMAT = paths.docs_folder() / "run_format.md"
SAMPLES = sorted(path.parent for path in paths.sample_runs_folder().glob("*/*/run.json"))
# Runs recorded by earlier releases.
OLDER = sorted(path.parent for path in lists.FOLDER.glob("*/runs/*/*/run.json"))

words = st.text(st.characters(exclude_categories=["Cs", "Cc"]), max_size=8)
numbers = st.integers(-(2**53), 2**53)
reals = st.floats(allow_nan=False)
counts = st.dictionaries(words, numbers, max_size=3)
texts = st.dictionaries(words, words, max_size=3)


@st.composite
def loads(draw: Callable[..., Any], number: int) -> Any:
    facts = {"block": number, "vus": draw(st.none() | reals), "sqlstates": draw(counts), "problems": draw(texts)}
    facts |= {"reasons": draw(st.lists(words, max_size=2)), "late_ns": draw(numbers), "phase": draw(words)}
    shards = draw(st.integers(0, 2))
    figures = {"from_ns": 0, "warm_until_ns": 1, "to_ns": draw(numbers), "requests": 1, "host": draw(words)}
    figures |= {"generator_cpu_percent": draw(reals), "pool_busy_fraction": 0.5}
    return a_load(**facts, **({"shards": [figures] * shards} if shards else {}))


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return RunStore(tmp_path / "runs").create("durability-matrix", {"vus": 1})


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.data(), st.dictionaries(words, st.none() | st.booleans() | numbers | reals | words, max_size=4))
def test_run_record_round_trips(tmp_path: Path, data: st.DataObject, asked: dict[str, Any]) -> None:
    run = RunStore(tmp_path).create("read-scaling", asked, versions=data.draw(texts))
    for number in range(data.draw(st.integers(0, 3))):
        run.record_blocks(data.draw(loads(number)))
    run.set_status("failed", data.draw(st.none() | words))
    again = read_run(run.path)
    assert again.record == run.record
    assert again.parameters == asked
    (run.path / "run.json").write_text(again.record.model_dump_json(by_alias=True, exclude_unset=True))
    assert read_run(run.path).record == run.record


@given(reason=words, lag=st.none() | reals, node=words, rows=numbers)
def test_events_round_trip(
    tmp_path_factory: pytest.TempPathFactory, reason: str, lag: float | None, node: str, rows: int
) -> None:
    run = RunStore(tmp_path_factory.mktemp("runs")).create("failover", {})
    noted = [
        trial_events.FailureDetected(kind="detected", block=0, node=node, reason=reason),
        events.LagSample(second=0.0, node=node, wal_bytes=rows, loaded=True, replay_lag_s=lag),
        event_types.build_event("promote", took_ms=1.0, node=node, left_behind={node: reason}),
        event_types.build_event("fence_failed", problem=reason),
        Event(kind="of a newer labkit", more=rows),
    ]
    for event in noted:
        run.record_event(event)
    found = run._events_of(Event)
    assert [event.with_changes(t_ns=0, kind=event.kind) for event in noted] == [
        event.with_changes(t_ns=0) for event in found
    ]
    assert [type(event) for event in found] == [type(event) for event in noted]
    assert all(event.t_ns > 0 for event in found)
    assert run.events()["kind"].tolist() == [event.kind for event in noted]


def damaged(run: Run, change: Callable[[dict[str, Any]], object]) -> str:
    """Apply a change to run.json and return the error message from reading it."""
    edit(run, change)
    with pytest.raises(RunUnreadable) as caught:
        read_run(run.path)
    assert str(run.path / "run.json") in str(caught.value)
    return str(caught.value)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda run: run["blocks"][3].pop("to_ns"), "blocks.3.to_ns is missing"),
        (lambda run: run["blocks"][1].update(to_ns="soon"), "blocks.1.to_ns should be a valid integer, not 'soon'"),
        (lambda run: run["blocks"][0]["counts"].update(lost=None), "blocks.0.counts.lost should be a valid integer"),
        (lambda run: run["blocks"][2].update(verdict="maybe"), "blocks.2.verdict should be 'true', 'false' or"),
        (lambda run: run.update(blocks={}), "blocks should be a valid array"),
        (lambda run: run.update(status="done"), "status should be 'started', 'measured', 'complete' or 'failed'"),
        (lambda run: run["epoch"].pop("utc"), "epoch.utc is missing"),
        (lambda run: run.pop("experiment"), "experiment is missing"),
        (lambda run: run.update(parameters=7), "parameters should be an object, not 7"),
        (lambda run: [block.pop("mode") for block in run["blocks"]], "blocks.2.mode is missing; and 1 more"),
        (lambda run: run["blocks"][1].update(mode="sometimes"), "blocks.1.mode: 'sometimes' is not a replication mode"),
        (lambda run: run["blocks"][1].update(mode="any 1"), "blocks.1.mode: 'any 1' must be written as 'ANY 1'"),
        (lambda run: run["blocks"][3].update(level="maybe"), "blocks.3.level should be 'off', 'local',"),
        (lambda run: run["blocks"][3].update(block=1), "blocks: there is more than one block 1"),
    ],
)
def test_damaged_run_json_error_names_the_invalid_field(
    run: Run, change: Callable[[Any], object], message: str
) -> None:
    for number in range(4):
        run.record_blocks(a_trial(block=number))
    assert message in damaged(run, change)


def test_promotion_attempt_record_requires_an_outcome_or_a_reason_for_skipping(tmp_path: Path) -> None:
    run = RunStore(tmp_path).create("promotion-crash", {})
    run.record_blocks(PromotionAttemptBlock(block=0, cause="deleted", tried=False, reason="not allowed"))
    message = damaged(run, lambda content: content["blocks"][0].update(tried=True, log=[]))
    assert re.search(r"blocks\.0.*client, preflight, promoted, survived.*missing", message)
    assert re.search(
        r"blocks\.0.*not tried.*reason is missing",
        damaged(run, lambda content: content["blocks"][0].update(tried=False, reason=None)),
    )


def test_invalid_replication_mode_in_an_event_is_reported(run: Run) -> None:
    run.record_event(event_types.build_event("synchronous", mode="ANY 1", level="on", states={}))
    file = run.path / "events.jsonl"
    file.write_text(file.read_text(encoding="utf-8").replace("ANY 1", "some"), encoding="utf-8")
    with pytest.raises(RunUnreadable, match=r"line 1 .* mode: 'some'"):
        run.events()


@pytest.mark.parametrize(
    ("asked", "message"),
    [
        ({}, "parameters.deadline_s is missing"),
        ({"deadline_s": "soon"}, "parameters.deadline_s should be a valid number, not 'soon'"),
        ({"deadline_s": None}, "parameters.deadline_s should be a valid number, not None"),
        ({"deadline_s": True}, "parameters.deadline_s should be a valid number, not True"),
    ],
)
def test_missing_or_mistyped_parameter_is_reported_with_its_file(
    tmp_path: Path, asked: dict[str, Any], message: str
) -> None:
    recorded = sample_of("quorum-commit")
    run = RunStore(tmp_path).create("quorum-commit", asked)
    run.update(blocks=recorded.blocks, demonstrations=recorded.record.demonstrations)
    for read in (run_answers.build_answer, quorum_commit.tabulate_commits_with_stopped_replicas):
        with pytest.raises(RunUnreadable) as caught:
            read(run)
        assert str(run.path / "run.json") in str(caught.value)
        assert message in str(caught.value)


def test_truncated_run_json_is_reported_as_truncated(run: Run) -> None:
    file = run.path / "run.json"
    file.write_bytes(file.read_bytes()[:-20])
    with pytest.raises(RunUnreadable, match=r"run\.json .*not JSON.*truncated.* line"):
        read_run(run.path)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('{"t_ns": 1, "kind"', r"line 2 is not JSON, it was truncated"),
        ("[]", "line 2 is not a JSON object"),
        ('{"kind": "fault"}', r"line 2 .* fault is missing; node is missing; at_ns is missing"),
        ('{"kind": "route", "took_ms": 1}', "line 2 .* t_ns is missing"),
        ('{"t_ns": 1}', "line 2 .* kind is missing"),
        ('{"t_ns": 1, "kind": "read_back", "node": "pg2", "rows": "many"}', "rows should be a valid integer"),
    ],
)
def test_damaged_event_error_names_the_line_and_field(run: Run, line: str, message: str) -> None:
    run.record_event(event_types.build_event("detected", node="pg1", reason="gone"))
    file = run.path / "events.jsonl"
    file.write_text(file.read_text(encoding="utf-8") + line + "\n", encoding="utf-8")
    for read in (run.events, lambda: run._events_of(trial_events.FaultInjected)):
        with pytest.raises(RunUnreadable, match=message) as caught:
            read()
        assert str(file) in str(caught.value)


def test_damaged_summary_error_explains_how_to_regenerate_it(run: Run) -> None:
    assert run.summary() is None
    file = run._derived_folder / "summary.json"
    file.write_text('{"id": "x"}', encoding="utf-8")
    with pytest.raises(RunUnreadable, match=r"summary\.json .*path is missing; .*labkit.report.* makes it again"):
        run.summary()


def test_unknown_fields_from_a_newer_labkit_are_preserved(run: Run) -> None:
    run.record_blocks(a_trial())
    edit(run, lambda content: content.update(weather="fine"), without=("seal",))
    edit(run, lambda content: content["blocks"][0].update(temperature_c=21.5))
    again = read_run(run.path)
    again.set_status("measured")
    kept = json.loads((run.path / "run.json").read_text(encoding="utf-8"))
    assert (kept["weather"], kept["blocks"][0]["temperature_c"]) == ("fine", 21.5)


def test_wrong_types_and_unknown_fields_are_rejected_on_write(run: Run) -> None:
    with pytest.raises(ValidationError):
        run.update(nodes=["pg1"])
    with pytest.raises(ValidationError):
        event_types.build_event("fault", node="pg1")
    with pytest.raises(TypeError, match=r"fault.*no colour"):
        event_types.build_event("fault", fault="kill", node="pg1", at_ns=1, colour="red")
    with pytest.raises(TypeError, match=r"LoadBlock.*durability-matrix"):
        run.record_blocks(a_load())
    with pytest.raises(TypeError, match=r"BuiltinFailoverBlock.*no colour"):
        run.record_blocks(a_trial(colour="red"))
    assert read_run(run.path).record == run.record


def test_recording_a_block_number_again_replaces_the_block(run: Run) -> None:
    for block in (a_trial(block=0), a_trial(block=1), a_trial(block=0, took_s=2.0)):
        run.record_blocks(block)
    assert [block.block for block in read_run(run.path).blocks] == [0, 1]
    assert read_run(run.path).blocks[0].took_s == 2.0


@pytest.mark.parametrize("path", [*SAMPLES, *OLDER], ids=lambda path: f"{path.parent.name}/{path.name}")
def test_recorded_runs_load_and_serialize_unchanged(path: Path) -> None:
    run = read_run(path)
    assert json.loads(run.record.model_dump_json(by_alias=True, exclude_unset=True)) == json.loads(
        (path / "run.json").read_text(encoding="utf-8")
    )
    assert not run.record.model_extra
    assert not any(block.model_extra for block in run.blocks)
    assert all(type(event) is event_types.map_kinds_to_event_classes()[event.kind] for event in run._events_of(Event))


def test_wal_position_event_of_an_old_release_without_roles_defaults_to_replica() -> None:
    (run,) = (read_run(path) for path in OLDER if path.is_relative_to(lists.FOLDER / "b53947b"))
    (survey,) = run._events_of(trial_events.WalPositionsRead)
    assert survey.primary_lsn is None
    assert {survivor.name: survivor.role for survivor in survey.survivors} == {"pg2": "replica", "pg3": "replica"}


def test_blocks_are_not_revalidated_on_append_or_read(run: Run) -> None:
    """A matrix has over a thousand blocks, and run.json is written after each."""
    blocks = [a_trial(block=number) for number in range(1000)]
    run.update(blocks=blocks[:-1])
    run.record_blocks(blocks[-1])
    run.set_status("measured")
    assert all(known is block for known, block in zip(run.blocks, blocks, strict=True))
    assert all(known is block for known, block in zip(run._blocks_of(BuiltinFailoverBlock), blocks, strict=True))
    again = read_run(run.path)
    assert all(
        known is block for known, block in zip(again.blocks, again._blocks_of(BuiltinFailoverBlock), strict=True)
    )


def test_every_experiment_has_a_block_type() -> None:
    assert BLOCK_CLASSES.keys() == {*catalogue.EXPERIMENTS, *catalogue.RUN_KINDS, LOAD_TEST}


def fields(kind: type[StoredModel]) -> set[str]:
    return {field.alias or name for name, field in kind.model_fields.items()}


def commented_fields(kind: type[StoredModel]) -> set[str]:
    """Return the fields that have a comment beside or above their declaration, in the class or one of its bases."""
    source = "".join(inspect.getsource(base) for base in kind.__mro__ if issubclass(base, StoredModel))
    return {*re.findall(r"(?m)^    (\w+): .*  # ", source), *re.findall(r"(?m)^    # .*\n    (\w+): ", source)}


@pytest.mark.parametrize("kind", dict.fromkeys([RunRecord, *BLOCK_CLASSES.values()]), ids=lambda kind: kind.__name__)
def test_every_field_is_documented_in_the_manual_or_in_its_class(kind: type[StoredModel]) -> None:
    named = set(re.findall(r"`(\w+)`", RUN_FORMAT.read_text(encoding="utf-8")))
    assert fields(kind) - named - commented_fields(kind) == set()


def test_every_event_class_has_a_docstring() -> None:
    assert [kind for kind, event in event_types.map_kinds_to_event_classes().items() if not event.__doc__] == []
