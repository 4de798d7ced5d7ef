"""Parameters: names, types, ranges and combinations are validated together, whatever their source."""

import re
from pathlib import Path

import pytest

from labkit._internal import paths
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.errors import BadInput
from labkit.experiments.catalogue import EXPERIMENTS, get_experiment
from labkit.experiments.cpu_budget.parameters import CpuBudget
from labkit.experiments.failover.parameters import Failover
from labkit.experiments.quorum_commit.parameters import QuorumCommit
from labkit.experiments.read_consistency.parameters import ReadConsistency
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.kit.parameters.base import parse_assignments
from labkit.kit.parameters.load_parameters import SPARE_CONNECTIONS, read_configured_max_connections


def test_every_invalid_parameter_is_named_in_one_error() -> None:
    with pytest.raises(BadInput) as caught:
        ReadScaling.build({"vus": -1, "duration_s": -1, "vuss": 5, "hit_ratio": "much", "replicas": 0})
    text = str(caught.value)
    assert len(caught.value.problems) == 6
    for part in (
        "vus: -1 is out of range",
        "duration_s: -1",
        "did you mean 'vus'",
        "'much' is not a number",
        "arm",
        "needs 2",
    ):
        assert part in text


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("vus", "ten"),
        ("vus", 1.5),
        ("vus", True),
        ("duration_s", "nan"),
        ("duration_s", "inf"),
        ("keep_cluster", "perhaps"),
        ("keep_cluster", 2),
        ("keep_cluster", 1),
        ("keep_cluster", 0.0),
        ("cluster", b"lab"),
        ("vus", b"5"),
        (5, 1),
        ("provider", "kubernetes"),
        ("workloads", ""),
        ("workloads", "get-user,get-user"),
        ("arms", "primary-only,nowhere"),
        ("users", [1]),
    ],
)
def test_invalid_value_error_names_the_parameter(name: str | int, value: object) -> None:
    with pytest.raises(BadInput, match=str(name)):
        ReadScaling.build({name: value})


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"rate": 500, "vus": 9}, ["rate: 500 requests per second and vus: 9 exclude each other"]),
        ({"vus": 0}, ["vus: 0 users and rate: 0"]),
        ({"vus": 0, "rate": 9, "think_s": 1}, ["think_s: 1 s"]),
        ({"vus": 3, "processes": 4}, ["cannot share vus: 3; use at most 3"]),
        (
            {"connections": 2, "processes": 4},
            ["connections: 2 do not give replicas one to each node for each of 4 processes", "at least 8"],
        ),
        ({"connections": 1}, ["connections: 1 do not give replicas one to each node; use at least 2"]),
        (
            {"connections": 2, "replicas": 3, "rounds": 99, "duration_s": 9, "arms": "primary-only,nowhere"},
            ["'nowhere' is not among", "connections: 2 do not give replicas one", "too short"],
        ),
        (
            {"replicas": 1, "arms": "primary-only,primary-only-more-connections"},
            ["arms: primary-only-more-connections needs 2 replicas"],
        ),
        ({"vus": 0, "rate": 9, "max_in_flight": 1, "processes": 2}, ["cannot share max_in_flight: 1"]),
        ({"stages": "10:1,20:-2"}, ["stage 2: -2 s is a negative duration"]),
        ({"stages": "10:1,-20:2,x,5"}, ["stage 2: -20 is below 0", "stage 3: 'x'", "stage 4: '5'"]),
        ({"stages": "100000:0,100001:0"}, ["stage 2: 100,001 is out of range"]),
        ({"rate": 1, "stages": "1e6:0,2e6:0"}, ["stage 2: 2,000,000 is out of range"]),
        ({"stages": "1:1e308,1:1e308"}, ["24 hours"]),
        ({"stages": "10:100", "rounds": 3, "duration_s": 9}, ["take 100 s", "raise duration_s to 299"]),
        (
            {"rate": 500, "vus": 9, "stages": "1:-1", "processes": 2000, "think_s": 2},
            ["rate:", "processes:", "stage 1", "think_s"],
        ),
    ],
)
def test_all_invalid_parameter_combinations_are_reported(values: dict[str, object], words: list[str]) -> None:
    with pytest.raises(BadInput) as caught:
        ReadScaling.build(values)
    for word in words:
        assert word in str(caught.value)


@pytest.mark.parametrize(
    ("values", "named"),
    [
        *(({"rate": rate, "vus": 0}, ["rate"]) for rate in (2_000_000, -1, "fast")),
        ({"duration_s": -1, "rounds": 500}, ["duration_s"]),
        ({"connections": 0}, ["connections"]),
        ({"duration_s": -1, "rate": 9, "think_s": 1}, ["duration_s", "think_s"]),
    ],
)
@pytest.mark.parametrize("build", [ReadScaling.build, lambda values: ReadScaling(**values)], ids=["build", "class"])
def test_invalid_value_causes_no_conflict_with_its_default(values, named, build):
    with pytest.raises(BadInput) as caught:
        build(values)
    assert [problem.partition(":")[0] for problem in caught.value.problems] == named


@pytest.mark.parametrize(
    "values",
    [
        {"vus": 0, "rate": 500, "arrival": "constant", "processes": 4, "stages": "100:1,0:0,300:2", "rounds": 6},
        {"vus": 4, "processes": 4, "think_s": 0.5, "stages": "1000:3", "rounds": 6},
    ],
)
def test_valid_parameter_combinations_are_accepted(values: dict[str, object]) -> None:
    assert ReadScaling.build(values).as_dict().items() >= values.items()


@pytest.mark.parametrize(
    ("kind", "values", "arms", "rounds"),
    [
        (ReadScaling, {"connections": 290}, "primary-only,replicas-round-robin", 12),
        # Without a quota, because on macOS that adds a notice about the provider.
        (CpuBudget, {"arms": "replicas-round-robin", "budgets": "shared"}, "primary-only,replicas-round-robin", 12),
    ],
)
def test_arms_are_adapted_to_the_parameters_with_one_notice(kind, values, arms, rounds) -> None:
    p = kind.build(values)
    assert (",".join(p.measured_arms), p.rounds) == (arms, rounds)
    assert p.block_s * rounds == pytest.approx(p.duration_s)
    assert len(p.list_adjustment_notices()) == 1
    assert kind.build({"budgets": "shared"} if kind is CpuBudget else {}).list_adjustment_notices() == []


def test_attached_primary_without_replicas_is_refused_with_a_labkit_attach_hint() -> None:
    with pytest.raises(BadInput, match=r"at least 1.*LABKIT_ATTACH"):
        ReadConsistency.build({"provider": "attach", "replicas": 0, "scenarios": "steady"})


def test_master_only_is_an_alias_of_primary_only() -> None:
    assert ReadScaling.build({"arms": "master-only"}).as_dict()["arms"] == "primary-only"


def test_overrides_win_over_the_file_and_the_file_over_defaults(tmp_path: Path) -> None:
    file = tmp_path / "p.yaml"
    file.write_text("vus: 7\nusers: 5000\n", encoding="utf-8")
    loaded = ReadScaling.load(file, parse_assignments(("vus=9",)))
    assert (loaded.vus, loaded.users, loaded.seed) == (9, 5000, ReadScaling().seed)


def test_yaml_on_off_and_yes_are_interpreted_by_parameter_type(
    tmp_path: Path,
) -> None:
    file = tmp_path / "p.yaml"
    file.write_text("level: on\nmode: off\nby_hand: yes\nrejoin: off\nkeep_cluster: true\n", encoding="utf-8")
    p = Failover.load(file)
    assert (p.replication, p.by_hand, p.rejoin, p.keep_cluster) == (
        SyncReplicationSetting("off", level="on"),
        True,
        False,
        True,
    )
    file.write_text("levels: [on, off, local]\n", encoding="utf-8")
    assert QuorumCommit.load(file).levels == ("on", "off", "local")
    with pytest.raises(BadInput, match=r"level: True .*YAML.*quote"):
        Failover.build({"level": True})


@pytest.mark.parametrize("content", ["- 1\n- 2\n", "vus: [1", "just words", "\x00"])
def test_malformed_parameter_file_error_names_the_file(tmp_path: Path, content: str) -> None:
    file = tmp_path / "broken.yaml"
    file.write_text(content, encoding="utf-8")
    with pytest.raises(BadInput, match=r"broken\.yaml"):
        ReadScaling.load(file)


def test_missing_file_and_assignment_without_a_value_are_bad_input(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match="cannot be read"):
        ReadScaling.load(tmp_path / "none.yaml")
    with pytest.raises(BadInput, match="name=value"):
        parse_assignments(("vus",))


def test_parameter_table_explains_every_parameter() -> None:
    rows = ReadScaling.table()
    assert [row["name"] for row in rows] == [*ReadScaling().as_dict(), "fail_if"]
    assert all(row["meaning"] for row in rows)


@pytest.mark.parametrize("name", EXPERIMENTS)
def test_every_experiment_has_a_quick_preset_with_the_same_cluster_setup(name: str) -> None:
    kind = get_experiment(name).parameters
    quick = kind.load(paths.configs_folder() / "experiments" / "quick" / f"{name}.yaml")
    changed = {field: value for field, value in quick.as_dict().items() if value != kind().as_dict()[field]}
    assert changed
    assert not changed.keys() & {"run_id", "provider", "cluster", "replicas", "seed", "keep_cluster"}


# quick.yaml is the former name of another file.
EXPERIMENT_FILES = sorted(
    file for file in (paths.configs_folder() / "experiments").rglob("*.yaml") if file.stem != "quick"
)


@pytest.mark.parametrize("file", EXPERIMENT_FILES, ids=lambda f: f.stem)
def test_every_config_file_loads_for_the_experiment_named_in_its_header(file: Path) -> None:
    path = file.relative_to(paths.project_folder())
    # Samples are recorded by `make sample`, as data/README.md says.
    words = (
        r"A sample of ([\w-]+) for data/sample\b"
        if file.parent.name == "sample"
        else rf"labkit run ([\w-]+) -f {path}\n"
    )
    named = re.search(words, file.read_text(encoding="utf-8"))
    assert named, f"{file} does not say how to run it"
    assert get_experiment(named.group(1)).parameters.load(file)


@pytest.mark.parametrize(
    "name", ["read-scaling", "cpu-budget", "max-throughput", "concurrency-sweep", "measuring-honestly"]
)
def test_connections_above_max_connections_are_refused_before_servers_start(name: str) -> None:
    terms = get_experiment(name).parameters
    most = read_configured_max_connections() - SPARE_CONNECTIONS
    alone = {"arms": "primary-only"} if "arms" in terms.model_fields else {}
    assert terms.build(alone | {"connections": most}).connections == most
    with pytest.raises(BadInput, match=rf"max_connections .* {read_configured_max_connections() + 1}"):
        terms.build(alone | {"connections": most + 1})
    # Attached servers are queried for their limit; a recorded run needs no server.
    assert ReadScaling.build({"connections": most + 1, "provider": "attach"})
    assert terms.build({"connections": most + 1, "run_id": "from-a-larger-machine"})


def test_connection_limit_is_checked_per_node() -> None:
    """Two replicas share the connections; the more-connections arm gives the primary twice as many."""
    most = read_configured_max_connections() - SPARE_CONNECTIONS
    assert ReadScaling.build({"arms": "replicas-round-robin", "connections": 2 * most})
    with pytest.raises(BadInput, match=f"{most + 1} .* replicas-round-robin"):
        ReadScaling.build({"arms": "replicas-round-robin", "connections": 2 * most + 1})
    with pytest.raises(BadInput, match=f"{most + 2} .* primary-only-more-connections"):
        ReadScaling.build({"arms": "primary-only,primary-only-more-connections", "connections": most // 2 + 1})
