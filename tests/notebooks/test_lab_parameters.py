"""What `labkit.start_lab` accepts and refuses before a lab starts a server."""

import nbformat
import pytest

import labkit
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.kit.parameters.notebook_parameters import read_literal_assignments
from labkit.labs import lab_notebooks
from labkit.labs.lab_parameters import LAB_PARAMETERS

pytestmark = [pytest.mark.quick, pytest.mark.usefixtures("lab_data")]


def read_parameter_cell(number):
    cells = nbformat.read(lab_notebooks.list_lab_notebooks()[number - 1], as_version=4).cells
    return next(cell.source for cell in cells if "parameters" in cell.metadata.get("tags", []))


def check(number, injected, added_lines=""):
    """Check the current lab's parameters after its parameter cell and papermill's cell, and return its variables."""
    cells = [f"{read_parameter_cell(number)}\n{added_lines}", "# Parameters\n"]
    cells[1] += "\n".join(f"{name} = {value!r}" for name, value in injected.items())
    variables = {"In": cells}
    exec("\n".join(cells), variables)
    LAB_PARAMETERS[number].check_variables(variables)
    return variables


@pytest.mark.parametrize("number", LAB_PARAMETERS)
def test_every_parameter_of_a_lab_is_known_and_keeps_its_default(number, capsys):
    in_cell, declared = read_literal_assignments(read_parameter_cell(number)), LAB_PARAMETERS[number]
    assert in_cell.keys() == {*declared.model_fields, *declared.unchecked} - {"fail_if"}
    defaults = {name: field.default for name, field in declared.model_fields.items()}
    defaults |= dict.fromkeys(declared.accepts_auto, "auto")
    assert all(default in (None, in_cell.get(name, "never")) for name, default in defaults.items())
    assert check(number, in_cell | {"fail_if": "invalid"}).items() >= in_cell.items()
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("number", "given", "meant"),
    [
        (1, "vsu", "vus"),
        (1, "VUS", "vus"),
        (1, "num_users", "users"),
        (2, "vis", "vus"),
        (1, "cluster", "cluster_name"),
        (2, "duration", "duration_s"),
        (3, "failif", "fail_if"),
        (4, "regster_path", "register_path"),
        (5, "order", "orders"),
        (1, "proceses", "processes"),
        (1, "hit_rate", "hit_ratio"),
        *((1, given, "node_memory") for given in ("node_mem", "node_memory_gb", "NODE_MEMORY")),
        *((2, given, "control") for given in ("controls", "control_group", "CONTROL")),
        (4, "befor_url", "before_url"),
        (4, "search_metod", "search_method"),
        (4, "search_jsn", "search_json"),
    ],
)
def test_near_miss_is_refused_with_the_right_name(number, given, meant):
    with pytest.raises(labkit.BadInput, match=f"'{given}', did you mean '{meant}'"):
        check(number, {given: 3})


@pytest.mark.parametrize("number", LAB_PARAMETERS)
def test_tags_only_warn_and_a_students_own_parameter_is_known(number, capsys):
    tags = dict.fromkeys(("tag", "run", "run_id", "iteration", "commit", "note", "label", "host"), "night")
    tags |= dict.fromkeys(("date", "cores", "nodes", "node", "model", "tags", "name", "build_url", "ci_project_id"), 2)
    check(number, tags | {"think_s": 1}, "think_s = 0")
    assert [line.split("`")[1] for line in capsys.readouterr().err.splitlines()] == list(tags)
    with pytest.raises(labkit.BadInput, match="did you mean 'think_s'"):
        check(number, {"thnk_s": 1}, "think_s = 0")


@pytest.mark.parametrize(
    ("number", "wrong"),
    [
        (1, {"vus": 0, "users": 0, "policy": "fastest", "duration_s": 0.1, "connections": 1, "quota_cpus": 4096}),
        (1, {"connections": 900, "turns_s": "soon", "cluster_name": "a/b", "fail_if": "always"}),
        (1, {"quota_cpus": 0.005}),
        (4, {"register_json": '{"name": "a"}'}),
        (2, {"provider": "attach", "mode": "ANY1", "vus": 1.5, "duration_s": -1, "lag_s": "1,5"}),
        (3, {"provider": "podman", "users": "many", "duration_s": 0}),
        (4, {"mode": "sync", "allow_undo": "false", "url": "localhost", "writers": 0, "login_json": "{}"}),
        (4, {"url": "http://localhost", "cluster_name": "Other", "search_query": "a=b", "write_s": -1}),
        (4, {"url": 8080}),
        (5, {"rate": 0, "orders": "ten"}),
    ],
)
def test_all_values_that_cannot_work_are_named_in_one_error(number, wrong):
    with pytest.raises(labkit.BadInput) as error:
        check(number, wrong)
    assert sorted(problem.partition(":")[0] for problem in error.value.problems) == sorted(wrong)


@pytest.mark.parametrize(
    ("number", "unusual"),
    [
        (1, {"users": 1e3, "vus": None, "connections": None, "duration_s": 0.5, "quota_cpus": None, "turns_s": 0}),
        (1, {"provider": "attach", "quota_cpus": False, "users": 10, "connections": 900}),
        (2, {"duration_s": 0, "lag_s": 0, "vus": 3.0, "mode": "FIRST 1"}),
        (4, {"project": ["a", "b"], "url": "https://localhost/api", "login_path": None, "search_query": None}),
        (4, {"allow_undo": 1, "write_s": 0, "database": None, "register_json": [1]}),
        (5, {"rate": 2.5, "orders": 0}),
    ],
)
def test_unusual_values_that_work_are_accepted_unchanged(number, unusual):
    assert check(number, unusual).items() >= unusual.items()


def test_numbers_given_as_text_are_converted_and_none_selects_the_default():
    variables = check(2, {"duration_s": "2", "lag_s": None, "vus": "1e1", "cluster_name": 10})
    assert variables["cluster_name"] == "10"
    assert [repr(variables[name]) for name in ("duration_s", "lag_s", "vus")] == ["2", "0.5", "10"]


def test_lab_refuses_to_delete_a_cluster_of_the_user_until_that_is_removed():
    variables = {"labkit": labkit, "cluster_name": "of-the-user"}
    labkit.up("of-the-user", replicas=0)
    try:
        with pytest.raises(labkit.ClusterError, match="may hold data of yours"):
            exec("labkit.start_lab(5, revision=1)", variables)
        assert "of-the-user" in EmbeddedProvider().list_cluster_names()
    finally:
        labkit.down("of-the-user", purge=True)
    exec("labkit.start_lab(5, revision=1).finish()", variables)


def test_students_cell_with_a_heading_like_papermills_is_not_taken_for_it(capsys):
    cells = [read_parameter_cell(2), "# Parameters of my run\nmy_vus = 3\nnote = 'mine'"]
    variables = {"In": cells}
    exec("\n".join(cells), variables)
    LAB_PARAMETERS[2].check_variables(variables)
    assert capsys.readouterr().err == ""


def test_memory_limit_that_the_error_suggests_is_accepted():
    sizes = {"provider": "docker", "connections": 100}
    with pytest.raises(labkit.BadInput, match="at least 290m"):
        check(1, sizes | {"node_memory": "160m"})
    assert LAB_PARAMETERS[1].select_conditions(check(1, sizes | {"node_memory": "290m"}))["node_memory"] == "290m"


@pytest.mark.parametrize(
    ("provider", "limit"), [("embedded", "1g"), *(("docker", limit) for limit in ("64m", 160, "lots", "inf", "-1g"))]
)
def test_memory_limit_that_cannot_work_is_refused(provider, limit):
    with pytest.raises(labkit.BadInput) as error:
        check(1, {"provider": provider, "node_memory": limit})
    assert [problem.partition(":")[0] for problem in error.value.problems] == ["node_memory"]


@pytest.mark.parametrize(("given", "used"), [(0, 0), ("0.5", 0.5), (1, 1), (None, 1)])
def test_conditions_list_the_hit_ratio_that_runs(given, used):
    lab, variables = LAB_PARAMETERS[1], check(1, {"hit_ratio": given})
    assert lab.label_variables(variables)[lab.report_labels["hit_ratio"]] == variables["hit_ratio"] == used


@pytest.mark.parametrize(
    ("number", "name", "value"),
    [
        *((1, "hit_ratio", value) for value in (80, -1, "all")),
        *((2, "control", value) for value in ("baseline", "async", "", 0, 2, 0.5)),
        (1, "processes", "x"),
        *((4, name, "x") for name in ("before_url", "repeats", "allow_overload", "allow_quota", "search_method")),
        (4, "search_json", "{}"),
    ],
)
def test_impossible_value_is_refused_in_papermills_cell_and_in_the_parameter_cell(number, name, value):
    for injected, added_line in (({name: value}, ""), ({}, f"{name} = {value!r}")):
        with pytest.raises(labkit.BadInput) as error:
            check(number, injected, added_line)
        assert [problem.partition(":")[0] for problem in error.value.problems] == [name]


@pytest.mark.parametrize(
    ("given", "runs"), [("false", False), ("no", False), ("off", False), ("yes", True), (None, True)]
)
def test_value_that_control_can_take_keeps_its_meaning(given, runs, capsys):
    assert check(2, {"control": given})["control"] is runs
    assert capsys.readouterr().err == ""


def test_parameter_takes_effect_whatever_the_comment_and_place_of_its_line():
    lab, variables = LAB_PARAMETERS[1], check(1, {}, "processes = 2  # моё")
    assert lab.label_variables(variables)["load generators"] == lab.select_conditions(variables)["processes"] == 2
