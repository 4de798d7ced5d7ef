"""Lab 4's two ways to a confidence interval: a second backend that takes turns, and pairs in alternating order."""

import dataclasses
import functools
import re
import subprocess
import types

import pytest
from fixtures.compose_stacks import AWKWARD, running
from fixtures.lab_4_cells import (
    COMPARISON,
    FIRST_LOADS,
    LATER_LOADS,
    ONE_QUERY,
    PAIRS,
    TURNS,
    list_ids,
    run_cell,
    run_loads,
    serve_backend,
    show_finding,
    start_servers,
)
from fixtures.optional_programs import needs

import labkit
from labkit.analysis.notebook_figures import SERIES_NAMES
from labkit.clusters.providers.compose.profiles import find_dependency_profiles
from labkit.kit.measuring import notebook_runs
from labkit.labs.lab_parameters import OwnStackLab
from labkit.labs.own_stack import kill_plan, second_backend, stack_checks
from labkit.labs.own_stack.read_comparison import ReadComparison, compare_reads

pytestmark = pytest.mark.usefixtures("lab_data")


@pytest.fixture(scope="module")
def stack():
    with start_servers(replicas=1) as cluster:
        yield cluster


@pytest.fixture
def second(lab_4, stack):
    """Yield a second backend, which reads from the primary."""
    with serve_backend(stack.primary()) as backend:
        lab_4.others.append(backend)
        yield backend


def tabulate(comparison):
    return str(labkit.tables.side_by_side(comparison.runs_by_query["get-user"], paired=True))


def test_pairs_alternate_with_one_move_each_and_a_fixed_order_is_named(lab_4, stack):
    names = lab_4.start(ONE_QUERY, repeats=3)
    stack_checks.check_moves_are_possible(stack, names)  # no commands are needed
    run_cell(FIRST_LOADS, names)
    lab_4.backend.delay_s *= 2  # Otherwise all pairs may have the same ratio, which gives no confidence interval.
    run_cell(LATER_LOADS, names)
    assert "may be noise" in show_finding(names)
    run_cell(PAIRS, names)
    assert list_ids(lab_4.start()["runs"]) == list_ids(names["runs"])
    reads = compare_reads(names["runs"])
    started = sorted((run.record.epoch.utc, name) for name, run in reads.runs.items())
    order = ["before 1", "after 1", "after 2", "before 2", "before 3", "after 3"]
    assert [name.removeprefix("get-user, ") for _, name in started] == order
    assert lab_4.moves == ["replicas", "primary", "replicas"]
    assert "both orders" in tabulate(reads)
    assert not re.search("drift|noise", show_finding(names))

    first, second, third = reads.pairs
    in_fixed_order = ReadComparison([first, {"before": second["after"], "after": second["before"]}, third])
    assert "steady drift looks like a change" in tabulate(in_fixed_order)
    assert "steady drift" in in_fixed_order.describe_method()


def test_two_backends_need_no_first_loads_and_give_the_finding_the_table_and_the_charts(lab_4, second):
    names, earlier_runs = lab_4.start(before_url=second.url, duration_s=3), notebook_runs.list_finished_runs()
    lab_4.backend.delay_s = 0.1
    run_loads(names)
    turns = names["runs"]["after"]
    assert notebook_runs.list_finished_runs() == [*earlier_runs, *(run.path for run in turns)]  # the job's rows
    assert {SERIES_NAMES[run.label] for run in turns} == {"in turns"}

    names, shown = lab_4.start(before_url=second.url), []  # a new kernel
    assert list_ids(names["runs"]) == list_ids({"after": turns})
    kill_plan.check_loads(names["runs"], "invalid", allow_overload=False)
    reads, finding = compare_reads(names["runs"]), show_finding(names)
    run_cell(COMPARISON, names | {"display": lambda *outputs: shown.extend(outputs)})
    for query, table, figure in zip(("get-user", "search-users"), shown[1::3], shown[2::3], strict=True):
        assert list(table) == ["before", "after", "change"]
        for label, metric in {"Throughput": "per second", "Latency": "p50, ms"}.items():
            change = table.loc[(query, "requests", metric), "change"]
            assert f"{change} for {query}" in reads.finding.lines[label].replace("95 % CI ", "")
        assert [axes.get_title().removeprefix(f"{query}, ") for axes in figure.axes[:2]] == ["before", "after"]
    assert "Throughput fell" in finding
    assert "took turns" in finding
    assert not re.search("drift|other conditions|served get-user", finding)
    assert reads.tabulate_scans().to_numpy().tolist() == [[0, 100]] * 2


def test_lone_primary_gets_first_loads_despite_before_url(lab_4, second):
    names = lab_4.start(before_url=second.url)
    with start_servers(replicas=0) as names["stack"]:
        run_cell(FIRST_LOADS, names)
    assert [len(run.record.nodes) for run in names["runs"]["before"]] == [1, 1]


def test_second_backend_that_follows_the_move_stops_the_lab_or_is_named(lab_4, second, stack):
    second.node, names = stack.replicas()[0], lab_4.start(before_url=second.url)
    run_cell(LATER_LOADS, names)
    with pytest.raises(labkit.ClusterError, match=rf"(?s)get-user: replicas.*{second.url} read from the primary"):
        run_cell(TURNS, names)
    names["check_reads"] = False
    run_cell(TURNS, names)
    finding = show_finding(names)
    assert "the replicas served get-user before the move" in finding
    assert "do not show that the reads moved" in finding
    assert "The replicas" not in finding


def test_before_url_must_not_be_the_first_backend(lab_4):
    with pytest.raises(labkit.BadInput, match="address is that of the first"):
        lab_4.start(before_url=f"{lab_4.backend.url}/")


@pytest.mark.quick
def test_before_url_is_refused_with_repeats_and_on_the_example():
    with pytest.raises(labkit.BadInput) as error:
        OwnStackLab.check_variables({"before_url": "http://127.0.0.1:8081", "repeats": 3, "project": ""})
    assert [re.findall("`project`|repeats", problem) for problem in error.value.problems] == [
        ["`project`"],
        ["repeats"],
    ]


@pytest.mark.quick
@pytest.mark.parametrize("value", ["baseline", "ftp://ann:s3cret@host", 8081, True])
def test_before_url_that_is_no_address_is_refused_without_its_password(value):
    with pytest.raises(labkit.BadInput, match="before_url") as error:
        OwnStackLab.check_variables({"before_url": value, "project": "mine"})
    assert "s3cret" not in str(error.value)


@pytest.mark.quick
def test_conditions_name_the_second_backend_without_its_address():
    variables = {"before_url": "http://ann:s3cret@127.0.0.1:8081", "repeats": 1, "project": "mine"}
    OwnStackLab.check_variables(variables)
    assert list(OwnStackLab.label_variables(variables).values()) == [True]


@pytest.mark.quick
def test_compose_options_quote_paths_for_the_hosts_shell():
    prefix = "com.docker.compose.project"
    posix = {prefix: "net", f"{prefix}.working_dir": "/a, b/$x", f"{prefix}.config_files": "/my app/a.yml,/b.yml"}
    options = " ".join(second_backend._list_project_options(posix))
    assert options == "-p net --project-directory '/a, b/$x' -f '/my app/a.yml' -f /b.yml"
    windows = {prefix: "net", f"{prefix}.environment_file": r"C:\My app\.env"}
    assert " ".join(second_backend._list_project_options(windows)) == r'-p net --env-file "C:\My app\.env"'


@pytest.mark.quick
@pytest.mark.parametrize(
    ("image", "addresses", "reason"),
    [("nginx:1.27", None, "proxy"), ("app", {"IPv4Address": "10.5.0.20"}, "ipv4_address")],
)
def test_service_that_cannot_be_copied_gets_the_reason_and_repeats(image, addresses, reason):
    network = {"Ports": {"80/tcp": [{"HostPort": "8080"}]}, "Networks": {"net": {"IPAMConfig": addresses}}}
    attrs = {"Config": {"Image": image, "Cmd": None}, "NetworkSettings": network}
    container = types.SimpleNamespace(attrs=attrs, labels={"com.docker.compose.service": "web"})
    stack = types.SimpleNamespace(containers={"web": types.SimpleNamespace(container=lambda: container)})
    advice = second_backend.describe_start(stack, "http://127.0.0.1:8080")
    assert re.search(f"{reason}.*repeats", advice)
    assert "docker" not in advice


@pytest.mark.quick
@pytest.mark.parametrize(
    ("override", "profiles"),
    [
        ("", []),
        ("services: {app: {depends_on: {cache: {}}, ports: !override [80]}}", ["fast"]),
        ("services: {db: {profiles: [data, all], ports: !reset []}}", ["data"]),
        (None, None),
    ],
)
def test_only_the_profile_of_a_dependency_is_needed(tmp_path, override, profiles):
    files = [tmp_path / "compose.yaml", tmp_path / "override.yaml"]
    files[0].write_text("services: {app: {depends_on: [db], profiles: [web]}, db: {}, cache: {profiles: [fast]}}")
    if override is not None:
        files[1].write_text(override)
    labels = {"com.docker.compose.project.config_files": ",".join(map(str, files))}
    assert find_dependency_profiles(labels, {"app", "db", "cache"}) == profiles


@pytest.mark.before_release
@needs("docker")
def test_printed_commands_start_and_remove_a_second_backend(tmp_path, monkeypatch, start_lab_4):
    def depend_on_profile(services):
        services["db-slave1"]["profiles"] = ["replicas"]
        services["backend"]["depends_on"] = ["db-slave1"]
        services["unused"] = {"image": "absent", "profiles": ["tools"], "env_file": "absent.env"}

    monkeypatch.setenv("COMPOSE_PROFILES", "replicas")
    layout = dataclasses.replace(AWKWARD, replicas=("db-slave1",), decoys=False)
    with running(layout, tmp_path / "my stack", backend=True, edit=depend_on_profile) as project:
        shell = functools.partial(subprocess.run, shell=True, cwd=project.folder, check=True, timeout=120)
        stack = labkit.compose(project.name)
        url = labkit.find_backend(stack).url
        advice = second_backend.describe_start(stack, url)
        (start,) = re.findall(r"(?m)^ +(docker .*)", advice)
        (before_url,) = re.findall(r'before_url = "(.*?)"', advice)
        assert int(before_url.rpartition(":")[2]) < 32768  # below the ports that Docker assigns
        assert re.findall(r"--profile \S+| -T ", start) == ["--profile replicas", " -T "]
        shell(f"env -u COMPOSE_PROFILES {start}")
        names = start_lab_4(project=project.name, before_url=before_url)
        run_cell("labkit.find_backend(", names)
        run_cell("reads = [", names)
        assert names["backend"].url == url
        assert {request.api.origin.url for request in names["unmoved"]} == {before_url}
        assert list(names["stack"].containers) == ["backend"]
        (remove,) = re.findall("`(docker rm .*)`", advice)
        shell(remove)
        assert "backend-before" not in project.compose("ps", "--all")
