"""Lab 4's two ways to a confidence interval: a second backend that takes turns, and pairs in alternating order."""

import contextlib
import dataclasses
import functools
import re
import subprocess
import types

import pytest
from fixtures.compose_stacks import AWKWARD, running
from fixtures.lab_4_cells import (
    FIRST_LOADS,
    LATER_LOADS,
    PAIRS,
    Api,
    get_port,
    open_lab,
    run_cell,
    serve_backend,
    show_finding,
)
from fixtures.optional_programs import needs

import labkit
from labkit.clusters.providers.compose.profiles import find_dependency_profiles
from labkit.course.labs.lab_parameters import OwnStackLab
from labkit.course.labs.own_stack import second_backend, stack_lab
from labkit.course.labs.own_stack.read_comparison import ReadComparison
from labkit.course.labs.own_stack.step_runs import QUERIES
from labkit.course.labs.own_stack.turns_comparison import compare_reads

pytestmark = pytest.mark.usefixtures("lab_data")


@pytest.fixture(scope="module")
def stack():
    with labkit.cluster(replicas=1, settings={"max_connections": "30"}) as cluster:
        cluster.primary().sql("CREATE TABLE users AS SELECT generate_series(1, 100) AS id")
        cluster.wait_for_catchup()
        yield cluster


def test_pairs_alternate_with_one_move_each_and_a_fixed_order_is_named(request, stack, moves):
    with serve_backend(stack.primary()) as moves.backend:
        names = open_lab(request, stack, moves.backend, repeats=3)
        stack_lab._check_repeatable(stack, names)  # no commands are needed
        run_cell(FIRST_LOADS, names)
        run_cell(LATER_LOADS, names)
        assert "may be drift" in show_finding(names)
        run_cell(PAIRS, names)
    reads = compare_reads(names["runs"])
    stored = names["lab"].open_comparison()
    assert [run.id for run in stored.runs.values()] == [run.id for run in reads.runs.values()]
    started = sorted((run.record.epoch.utc, name) for name, run in reads.runs.items() if "get-user" in name)
    order = ["before 1", "after 1", "after 2", "before 2", "before 3", "after 3"]
    assert [name.removeprefix("get-user, ") for _, name in started] == order
    assert moves.targets == ["replicas", "primary", "replicas"]
    assert "both orders" in str(reads.tabulate())
    assert "drift" not in reads.describe_throughput()

    first, second, third = reads.pairs
    in_fixed_order = ReadComparison([first, {"before": second["after"], "after": second["before"]}, third])
    assert "steady drift looks like a change" in str(in_fixed_order.tabulate())
    assert "steady drift" in in_fixed_order.describe_throughput()


def test_two_backends_give_the_finding_the_table_and_the_charts(request, stack, moves):
    with serve_backend(stack.primary()) as moves.backend, serve_backend(stack.primary()) as second:
        moves.others[get_port(second)] = second
        names = open_lab(request, stack, moves.backend, before_url=second.url, duration_s=3)
        lab, first_loads = names["lab"], open_lab(request, stack, moves.backend)
        run_cell(FIRST_LOADS, first_loads)
        names["runs"], moves.backend.delay_s = first_loads["runs"], 0.1
        run_cell(LATER_LOADS, names)
    lab.check_loads(names["runs"], "invalid", allow_overload=False)
    reads, finding = compare_reads(names["runs"]), show_finding(names)
    table = labkit.tables.side_by_side(lab.pool_reads(names["runs"]), paired=True, brief=True)
    assert list(table) == ["before", "after", "change"]
    for query in QUERIES:
        for label, metric in {"Throughput": "per second", "Latency": "p50, ms"}.items():
            change = table.loc[(query, "requests", metric), "change"].partition(" (")[0]
            assert f"for {query} ({change})" in reads.finding.lines[label]
        titles = [ax.get_title() for ax in labkit.plots.side_by_side(reads.get_first_pair(query), "throughput").axes]
        assert [title.removeprefix(f"{query}, ") for title in titles] == ["before", "after"]
    assert "got slower" in finding
    assert "took turns" in finding
    assert not re.search("drift|other conditions|served get-user", finding)
    assert reads.tabulate_scans().to_dict() == {"before": {"pg1": 100, "pg2": 0}, "after": {"pg1": 0, "pg2": 100}}


def test_second_backend_that_follows_the_move_stops_the_lab_or_is_named(request, stack, moves):
    with serve_backend(stack.primary()) as moves.backend, serve_backend(stack.replicas()[0]) as second:
        moves.others[get_port(second)] = second
        names = open_lab(request, stack, moves.backend, before_url=second.url)
        run_cell(FIRST_LOADS, names)
        with pytest.raises(labkit.ClusterError, match=r"(?s)get-user: replicas.*before_url"):
            run_cell(LATER_LOADS, names)
        names["check_reads"] = False
        run_cell(LATER_LOADS, names)
    finding = show_finding(names)
    assert "the replicas served get-user for the backend from before the move" in finding
    assert "do not show that the reads moved" in finding
    assert "The replicas" not in finding


@pytest.mark.parametrize(("pool_size", "fits"), [(8, True), (18, False)])
def test_pools_that_exceed_max_connections_only_together_stop_the_lab(stack, pool_size, fits):
    with contextlib.ExitStack() as running:
        backends = [running.enter_context(serve_backend(stack.primary(), 0.2, pool_size)) for _ in range(2)]
        first, second = (Api(backend.url).define_reads()[0] for backend in backends)
        second_backend.check_connection_limit(stack, [first], 100)
        refusal = pytest.raises(labkit.ClusterError, match="max_connections is 30")
        with contextlib.nullcontext() if fits else refusal:
            second_backend.check_connection_limit(stack, [first, second], 100)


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
def test_removal_names_no_command_without_docker(monkeypatch, tmp_path):
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/absent.sock")
    for url in ("http://127.0.0.1:8081", "http://127.0.0.1:port"):
        assert "docker" not in second_backend.describe_removal(url)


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


@needs("docker")
def test_printed_commands_start_and_remove_a_second_backend(tmp_path, monkeypatch):
    def depend_on_profile(services):
        services["db-slave1"]["profiles"] = ["replicas"]
        services["backend"]["depends_on"] = ["db-slave1"]
        services["unused"] = {"image": "absent", "profiles": ["tools"], "env_file": "absent.env"}

    monkeypatch.setenv("COMPOSE_PROFILES", "replicas")
    layout = dataclasses.replace(AWKWARD, replicas=("db-slave1",), decoys=False)
    with running(layout, tmp_path / "my stack", backend=True, edit=depend_on_profile) as project:
        shell = functools.partial(subprocess.run, shell=True, cwd=project.folder, check=True, timeout=120)
        stack, names = labkit.compose(project.name), {"repeats": 1, "move_reads": "", "move_reads_back": ""}
        api = labkit.StackLab(project.name, None, "both", allow_undo=False, example="").find_backend(stack, names)
        advice = second_backend.describe_start(stack, api.url)
        (start,) = re.findall(r"(?m)^ +(docker .*)", advice)
        (before_url,) = re.findall(r'before_url = "(.*?)"', advice)
        assert int(before_url.rpartition(":")[2]) < 32768  # below the ports that Docker assigns
        assert re.findall(r"--profile \S+| -T ", start) == ["--profile replicas", " -T "]
        shell(f"env -u COMPOSE_PROFILES {start}")
        stack = labkit.compose(project.name)
        lab = labkit.StackLab(project.name, None, "both", allow_undo=False, example="", before_url=before_url)
        assert lab.find_backend(stack, names).url == api.url
        assert list(stack.containers) == ["backend"]
        assert "docker" not in second_backend.describe_removal(api.url)
        (remove,) = re.findall(r"(?m)^ +(docker .*)", second_backend.describe_removal(before_url))
        shell(remove)
        assert "docker" not in second_backend.describe_removal(before_url)
        same = labkit.StackLab(project.name, None, "both", allow_undo=False, example="", before_url=f"{api.url}/")
        with pytest.raises(labkit.BadInput, match="before_url"):
            same.find_backend(stack, names)
