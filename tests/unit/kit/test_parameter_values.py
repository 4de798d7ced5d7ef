"""Parameters are given as scalars, parsed once into typed values, and serialized back unchanged."""

import json
import pickle
from typing import Any

import pydantic
import pytest
import yaml
from hypothesis import HealthCheck, given, reject, settings
from hypothesis import strategies as st

from labkit._internal.faults import PrimaryFault
from labkit._internal.sync_replication_setting import LEVELS, SyncReplicationSetting
from labkit.errors import BadInput
from labkit.experiments.catalogue import EXPERIMENTS
from labkit.experiments.concurrency_sweep.parameters import ConcurrencySweep
from labkit.experiments.cpu_budget.parameters import CpuBudget
from labkit.experiments.durability_matrix.parameters import DurabilityMatrix
from labkit.experiments.failover.parameters import Failover
from labkit.experiments.quorum_commit.parameters import QuorumCommit
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.kit.parameters.base import Parameters
from labkit.loadgen.routing.arms import ALL_NODES, PRIMARY_ONLY, REPLICAS, make_first_replicas_arm

pytestmark = pytest.mark.slow

KINDS = {name: experiment.parameters for name, experiment in EXPERIMENTS.items()}
WORDS = st.text("abcdefghijklmnopqrstuvwxyz0123456789-_./", max_size=20)


def listed(items: st.SearchStrategy[Any], **how: Any) -> st.SearchStrategy[str]:
    return st.lists(items, **how).map(lambda values: ",".join(map(str, values)))


def scalars(kind: type[Parameters], name: str) -> st.SearchStrategy[Any]:
    """Return a strategy for the valid scalars of one parameter."""
    field, several = kind.model_fields[name], str(kind.model_fields[name].annotation).startswith("tuple")
    if words := kind.choices().get(name):
        chosen = st.sampled_from(words)
        return listed(chosen, min_size=1, unique=True) if several else chosen
    low, high = (
        next((getattr(each, bound) for each in field.metadata if hasattr(each, bound)), None) for bound in ("ge", "le")
    )
    if field.annotation is bool:
        return st.booleans()
    if field.annotation is int:
        return st.integers(low, None if high is None else int(high))
    if field.annotation is float:
        return st.floats(low, high, allow_nan=False, allow_infinity=False)
    if name == "mode":
        return st.just("async") | st.builds("{} {}".format, st.sampled_from(("FIRST", "ANY")), st.integers(1, 8))
    if name == "stages":
        amounts = st.floats(0, 1, allow_subnormal=False) | st.integers(0, 3)
        return listed(st.builds("{}:{}".format, amounts, amounts), max_size=4)
    if several:
        return st.lists(st.integers(1, 10**5), min_size=4, unique=True).map(sorted).map(lambda n: ",".join(map(str, n)))
    return WORDS


def try_build(kind: type[Parameters], values: dict[str, Any]) -> tuple[Parameters | None, list[str]]:
    """Return the parameters, or None and the validation problems."""
    try:
        return kind.build(values), []
    except BadInput as error:
        return None, error.problems


@pytest.mark.parametrize("name", KINDS)
@given(data=st.data())
@settings(max_examples=10, suppress_health_check=[HealthCheck.filter_too_much, HealthCheck.too_slow])
def test_parameters_round_trip_through_dict_json_yaml_and_strings(name: str, data: st.DataObject) -> None:
    kind = KINDS[name]
    names = data.draw(st.sets(st.sampled_from(sorted(kind().as_dict())), min_size=1, max_size=4), label="which")
    asked = {each: data.draw(scalars(kind, each), label=each) for each in sorted(names)}
    made, problems = try_build(kind, asked)
    problems = [problem for problem in problems if "is not a workload" not in problem]  # random text names none
    assert not [problem for problem in problems if "out of range" in problem or "is not" in problem]
    if made is None:
        reject()
    written = made.as_dict()
    assert ["fail_if", *written] == list(kind.model_fields)
    assert all(type(value) in (str, int, float, bool) for value in written.values())
    assert kind.build(written) == made
    assert kind.build(json.loads(json.dumps(written))) == made
    assert kind.build(yaml.safe_load(yaml.safe_dump(written))) == made
    assert kind.build({each: str(value) for each, value in written.items()}) == made
    assert kind.build(written).as_dict() == written
    assert made.replace() == made


@pytest.mark.parametrize("name", KINDS)
def test_every_choice_round_trips_alone_and_with_all_others(name: str) -> None:
    kind = KINDS[name]
    for parameter, words in kind.choices().items():
        several = isinstance(getattr(kind(), parameter), tuple)
        for text in (*words, ",".join(words)) if several else words:
            made, problems = try_build(kind, {parameter: text})
            assert not [problem for problem in problems if "is not among" in problem]
            if made is not None and parameter != "fail_if":  # fail_if is not serialized
                assert made.as_dict()[parameter] == text
                assert kind.build(made.as_dict()) == made


def test_text_parameters_are_parsed_into_typed_values() -> None:
    reads = ReadScaling.build({"arms": "replicas-round-robin, primary-only", "stages": "100:1,0:0.5"})
    assert reads.arms == (REPLICAS, PRIMARY_ONLY)
    assert reads.workloads == ("get-user", "search-users")
    assert [(stage.value, stage.seconds) for stage in reads.stages] == [(100, 1), (0, 0.5)]
    assert CpuBudget().arms == (PRIMARY_ONLY, make_first_replicas_arm(1), REPLICAS, ALL_NODES)
    assert ConcurrencySweep.build({"levels": "1,2,4,8"}).levels == (1, 2, 4, 8)
    lost = Failover.build({"mode": "first  2", "level": "remote_apply", "fault": "kill-one-behind"})
    assert lost.replication == SyncReplicationSetting("FIRST", 2, "remote_apply")
    assert lost.fault == PrimaryFault("kill", "one")
    matrix = DurabilityMatrix.build({"modes": "ANY 1", "levels": "local,on", "faults": "pause"})
    assert matrix.combinations == [
        (SyncReplicationSetting("ANY", 1, level), PrimaryFault("pause")) for level in ("local", "on")
    ]


def test_list_parameter_is_a_tuple() -> None:
    levels: Any = ConcurrencySweep(levels="1,2,4,8").levels
    assert {(1, 2, 4, 8): "found"}[levels] == "found"
    assert (levels != (1, 2, 4, 8), levels + (16,)) == (False, (1, 2, 4, 8, 16))  # noqa: RUF005


def test_parameters_listed_together_keep_their_order_in_subclasses() -> None:
    for kind in (ReadScaling, CpuBudget):
        names = list(kind().as_dict())
        after_read_load = names[names.index("sample_interval_s") + 1 :]
        assert after_read_load[: len(kind.listed_together)] == list(kind.listed_together)


@pytest.mark.parametrize("name", KINDS)
def test_parsed_values_print_as_their_text_and_can_be_pickled(name: str) -> None:
    made = KINDS[name]()
    for parameter, text in made.as_dict().items():
        value = getattr(made, parameter)
        assert f"{value}" == f"{text}"
        assert pickle.loads(pickle.dumps(value)) == value


def test_replication_settings_with_different_levels_are_unequal() -> None:
    waits = SyncReplicationSetting("ANY", 1, "on")
    assert waits != waits.with_level("local")
    assert {waits, waits.with_level("local"), waits.with_level("on")} == {waits.with_level("local"), waits}


def test_async_mode_is_measured_only_with_synchronous_commit_off_and_local() -> None:
    arms = QuorumCommit().replication_settings
    assert [arm.level for arm in arms if arm.mode == "off"] == ["off", "local"]
    assert [arm.level for arm in arms if arm == SyncReplicationSetting("ANY", 1, arm.level)] == list(LEVELS[2:])
    assert len(arms) == len(set(arms)) == 2 + 3 * 3


@pytest.mark.parametrize(
    ("kind", "values", "messages"),
    [
        (
            ConcurrencySweep,
            {"levels": "1,x,0,1.5"},
            ["'x' is not a whole number", "levels: 0 is out of range", "'1.5'"],
        ),
        (ConcurrencySweep, {"levels": ""}, ["levels: '' is empty"]),
        (ConcurrencySweep, {"levels": "1,2,3,100001"}, ["levels: 100001 is out of range"]),
        (ConcurrencySweep, {"levels": "1,2,3"}, ["levels: '1,2,3' must be at least four ascending numbers"]),
        (ReadScaling, {"arms": "nowhere,primary-only,there"}, ["'nowhere' is not among primary-only,", "'there'"]),
        (ReadScaling, {"users": "1e30"}, ["users: 1e30 is out of range, it must be between 100 and 100,000,000"]),
        (
            DurabilityMatrix,
            {"modes": "ANY 3,async,off"},
            ["'ANY 3' is not among async, FIRST 1, ANY 1, ANY 2", "'off'"],
        ),
        (Failover, {"level": "x", "mode": "ANY 3"}, ["level: 'x' is not among off, local", "mode: k: ANY 3 asks"]),
    ],
)
def test_each_invalid_item_of_a_list_parameter_is_reported(
    kind: type[Parameters], values: dict[str, str], messages: list[str]
) -> None:
    with pytest.raises(BadInput) as caught:
        kind.build(values)
    assert len(caught.value.problems) == len(messages)
    for problem, words in zip(caught.value.problems, messages, strict=True):
        assert words in problem


def test_parameters_are_validated_on_every_construction_and_are_immutable() -> None:
    with pytest.raises(BadInput, match=r"vus: -1.*range"):
        ReadScaling(vus=-1)
    with pytest.raises(BadInput, match="exclude each other"):
        ReadScaling(vus=9).replace(rate=5)
    with pytest.raises(pydantic.ValidationError, match="frozen"):
        ReadScaling().vus = 5
    with pytest.raises(TypeError):
        ReadScaling().arms[0] = REPLICAS


def test_semicolon_lists_are_accepted_and_localized_numbers_are_refused():
    assert ConcurrencySweep.build({"levels": "1;2;4;8"}) == ConcurrencySweep.build({"levels": "1,2,4,8"})
    for name, value in (("users", "1,000"), ("users", "1 000"), ("timeout_s", "0,5")):
        with pytest.raises(BadInput, match=r"point.*1000.*separator"):
            ConcurrencySweep.build({name: value})


def test_load_description_reports_the_highest_rate_of_the_stages() -> None:
    assert ReadScaling.build({"rate": 50, "vus": 0}).rate_description == "50 requests per second"
    assert (
        ReadScaling.build({"rate": 50, "vus": 0, "stages": "400:1,0:0.5"}).rate_description
        == "up to 400 requests per second"
    )
