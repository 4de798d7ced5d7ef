"""labkit run, runs, report, compare: input validation, run lookup and the run list."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pandas as pd
import pytest
from fixtures.command_line import invoke
from fixtures.run_records import a_trial
from fixtures.synthetic_runs import Recipe, build, shares_samples
from releases import answers

import labkit
from labkit._internal import paths
from labkit.analysis import run_answers
from labkit.cli import run_list_rows, sample_rows
from labkit.errors import BadInput, RunNotFound
from labkit.experiments import catalogue
from labkit.kit.measuring import run_lookup
from labkit.results.store import Run, RunStore

pytestmark = pytest.mark.slow


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    return tmp_path / "runs"


@pytest.fixture
def run(root: Path) -> Run:
    return build(root, Recipe(rounds=2))


def test_bundled_parameter_file_is_found_from_any_directory(
    root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    done = invoke("run", "failover", "-f", "configs/experiments/quick/failover.yaml", "-p", "vus=1")
    assert done.exit_code == 2
    assert "unknown parameter 'vus'" in done.output
    assert "cannot be read" not in done.output
    assert not root.exists()


def test_unknown_experiment_and_invalid_options_are_reported_together(root: Path) -> None:
    done = invoke("run", "read-scale", "-p", "x", "-f", "/nowhere.yaml")
    assert done.exit_code == 2
    for problem in ("did you mean 'read-scaling'", "'x' is not of the form", "/nowhere.yaml"):
        assert problem in done.output
    assert not root.exists()


def test_runs_command_lists_each_run_on_one_line_with_summary_and_usable_id(run: Run) -> None:
    done = invoke("runs", "-n", "1")
    assert done.exit_code == 0
    _, line, *_ = done.stdout.splitlines()
    assert labkit.open_run(line.split()[0]).path == run.path
    assert run.experiment in line
    assert run.answer.short in line


def test_runs_command_never_lists_an_ambiguous_short_id(run: Run) -> None:
    shutil.copytree(run.path, run.path.with_name(f"20200101T000000Z-{run.id[-6:]}"))
    names = [line.split()[0] for line in invoke("runs", "-n", "2").stdout.splitlines()[1:3]]
    assert len({labkit.open_run(name).path for name in names}) == 2


def test_runs_command_uses_the_stored_summary_unless_outdated(run: Run) -> None:
    summary = run_answers.build_summary(run)
    kept = summary.model_copy(update={"answer": run.answer.model_copy(update={"short": "as it was kept"})})
    run._save_summary(kept)
    assert "as it was kept" in invoke("runs", "-n", "1").stdout
    for other in ({"status": "started"}, {"answer": None}):
        run._save_summary(kept.model_copy(update=other))
        assert run.answer.short in invoke("runs", "-n", "1").stdout


def test_runs_command_caches_summaries_and_recomputes_them_when_files_change(run: Run) -> None:
    first = invoke("runs", "-n", "1").stdout
    script = "import sys; from labkit.cli import main; main(['runs', '-n', '1'], standalone_mode=False); "
    script += "assert not {'numpy', 'pydantic', 'psycopg'} & set(sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", script], text=True, timeout=60) == first
    (paths.data_folder() / "cache" / "answers.json").write_text("[1]")
    assert invoke("runs", "-n", "1").stdout == first
    next((run.path / "ops").iterdir()).write_bytes(b"damaged")
    assert invoke("runs", "-n", "1").stdout.splitlines()[1].endswith("unreadable")


@pytest.mark.usefixtures("root")
def test_first_run_list_analyses_no_sample() -> None:
    script = "import sys; from labkit.cli import main; main(['runs', '-n', '0'], standalone_mode=False); "
    script += "assert not {'numpy', 'pydantic'} & set(sys.modules)"
    assert "Samples" in subprocess.check_output([sys.executable, "-c", script], text=True, timeout=60)


def test_generated_row_equals_the_computed_row_and_is_dropped_when_the_sample_changes(tmp_path: Path) -> None:
    name = RunStore(paths.sample_runs_folder()).ids("quorum-commit")[0]
    copy = shutil.copytree(paths.sample_runs_folder() / name, tmp_path / name, ignore=shutil.ignore_patterns("derived"))
    assert sample_rows.find_sample_row(copy) == run_list_rows.build_table_row(copy)
    (copy / "run.json").write_text("{}")
    assert sample_rows.find_sample_row(copy) is None


def test_runs_command_shows_running_killed_and_failed_states(root: Path) -> None:
    run = RunStore(root).create("failover", {})
    with run.hold_lock():
        assert invoke("runs", "-n", "1").stdout.splitlines()[1].endswith("running")
    assert re.search(r"was killed +cut off\n", invoke("runs", "-n", "1").stdout)
    run.set_status("failed", "a reason\nof many words " * 20)
    line = invoke("runs", "-n", "1").stdout.splitlines()[1]
    assert (line.endswith("failed"), len(line)) == (True, 100)


def test_runs_command_as_json_lists_user_runs_with_parameters_and_key_metrics(run: Run) -> None:
    """Without the samples, as `labkit.runs()`."""
    (listed,) = json.loads(invoke("runs", "-n", "0", "--json").output)
    assert not listed["sample"]
    assert (listed["id"], listed["status"]) == (run.id, "complete")
    assert listed["parameters"]["vus"] == 50
    assert listed["answer"]["short"] == run.answer.short
    assert {row["workload"] for row in listed["headline"]} == {"get-user", "search-users"}


def test_damaged_or_empty_runs_do_not_break_the_listing(run: Run, root: Path) -> None:
    for name in catalogue.EXPERIMENTS:
        RunStore(root).create(name, {}).set_status("complete")
    twice = RunStore(root).create("durability-matrix", {})
    twice.update(blocks=[a_trial(block=0), a_trial(block=1)])
    file = twice.path / "run.json"
    file.write_text(file.read_text(encoding="utf-8").replace('"block": 1', '"block": 0'), encoding="utf-8")
    other = build(root, Recipe(rounds=2))
    other.record.digests = None  # as in older runs, where only the column types reveal damage
    other.set_status("complete")
    part = next((other.path / "ops").iterdir())
    pd.DataFrame({"block": [0]}).to_parquet(part)
    own = len(catalogue.EXPERIMENTS) + 3
    rows = json.loads(invoke("runs", "-n", str(own), "--json").output)
    said = {row["id"]: row["problem"] for row in rows if not row["sample"]}
    assert len(said) == own
    lines = invoke("runs", "-n", str(own)).stdout.splitlines()[1 : 1 + own]
    assert {line.split()[0] for line in lines} == {name[-6:] for name in said}
    assert re.search(f"^{re.escape(str(part))} .*block.*int64, not int32", said[other.id])
    assert said[run.id] is None
    assert re.search(f"^{re.escape(str(file))} .*one block 0", said[twice.id])


@shares_samples
def test_runs_command_lists_user_runs_before_samples_and_leaves_samples_unmodified(run: Run) -> None:
    before = set(
        paths.sample_runs_folder().glob("failover/**/*.json")
    )  # another test may render a sample of read-scaling
    samples = [name[-6:] for name in reversed(RunStore(paths.sample_runs_folder()).ids())]
    own = run.id[-6:]
    for last, listed in ((1, [own]), (2, [own, samples[0]]), (0, [own, *samples])):
        shown = invoke("runs", "-n", str(last)).stdout
        assert re.findall(r"(?m)^([0-9a-f]{6})  ", shown) == listed
        assert (f"labkit runs -n {1 + len(samples)}" in shown) == bool(last)
    assert shown.index(own) < shown.index("Samples") < shown.index(samples[0])
    assert max(map(len, shown.splitlines())) <= 100
    assert "unreadable" not in shown
    assert set(paths.sample_runs_folder().glob("failover/**/*.json")) == before


def test_unknown_run_error_suggests_runs_of_the_intended_experiment(run: Run) -> None:
    """A notebook intends its own experiment; a command intends the one that the run ID begins with."""
    with pytest.raises(RunNotFound) as refused:
        run_lookup.open_recorded_run(labkit.Failover(run_id="yesterday"))
    sample = RunStore(paths.sample_runs_folder()).ids("failover")[-1]
    assert f"sample runs of failover:\n  {sample.split('/')[0]}/" in str(refused.value)
    done = invoke("report", "failover/yesterday")
    for said in (done.output, str(refused.value)):
        assert sample in said
        assert "read-scaling" not in said, "there are only runs of another experiment"
        assert "no run of failover" in said
    assert "`labkit run failover` makes one" in done.output
    with pytest.raises(BadInput, match=r"read-scaling, not.*failover") as other:
        run_lookup.open_recorded_run(labkit.Failover(run_id=run.id))
    assert sample in str(other.value)


@pytest.mark.usefixtures("root")
def test_unknown_run_error_suggests_sample_runs_when_the_user_has_no_runs() -> None:
    for words in (("report", "nosuch"), ("audit", "nosuch"), ("compare", "nosuch", "latest")):
        done = invoke(*words)
        assert done.exit_code == 2
        assert re.search("no run 'nosuch'.*sample runs", done.output)
        assert all(sample in done.output for sample in RunStore(paths.sample_runs_folder()).ids())
        assert "has no run; `labkit run read-scaling` makes one" in done.output


def test_run_path_resolves_relative_to_the_project_root(
    root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Notebooks use such paths, but run in a folder of their own."""
    assert not root.exists()
    monkeypatch.chdir(tmp_path)
    sample = RunStore(paths.sample_runs_folder()).ids("failover")[0]
    assert labkit.open_run(f"data/sample/{sample}").id == sample


def test_latest_resolves_within_the_requested_experiment(root: Path, run: Run) -> None:
    RunStore(root).create("failover", {})
    assert run_lookup.open_recorded_run(labkit.ReadScaling(run_id="latest")).id == run.id


def test_run_directory_is_accessible_only_to_its_owner(run: Run) -> None:
    assert run.path.stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("text", ["vus: 5\nrounds: 2\nvus: 7\n", "{vus: 5, vus: 7}"])
def test_duplicate_yaml_parameter_is_reported_with_other_problems(root: Path, tmp_path: Path, text: str) -> None:
    file = tmp_path / "p.yaml"
    file.write_text(text)
    done = invoke("run", "read-scaling", "-f", str(file), "-p", "cluster=../lab", "-p", "rounds=0")
    assert done.exit_code == 2
    for problem in (f"{file}: 'vus' is given twice, in line", "cluster: '../lab' must be made of letters", "rounds: 0"):
        assert problem in done.output
    assert not root.exists()


def test_duplicate_option_is_reported_with_other_problems(root: Path) -> None:
    twice = ["-p", "users=10", "-p", "vus=0", "-p", "users=20", "-p", "nonsense", "-p", "nonsense"]
    done = invoke("run", "read-scaling", *twice)
    assert done.exit_code == 2
    for problem in ("'users' is given twice: users=10, users=20", "vus: 0", "'nonsense' is not of the form"):
        assert problem in done.output
    assert not root.exists()
    assert re.search("'work_mem'.*twice", invoke("up", "--set", "work_mem=1MB", "--set", "work_mem=2MB").output)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("vus: 5\nrounds: [1, 2\n", "not valid YAML: while parsing a flow sequence, expected ',' or ']'"),
        ("vus: 5\nusers: a: b\n", "not valid YAML: mapping values are not allowed here in line 2, column 9"),
        ("vus: 5\nusers: \x01\n", "not valid YAML: special characters are not allowed (#x0001) in line 2"),
    ],
)
def test_invalid_yaml_error_names_file_and_line(root: Path, tmp_path: Path, text: str, said: str) -> None:
    file = tmp_path / "p.yaml"
    file.write_text(text)
    done = invoke("run", "read-scaling", "-f", str(file))
    assert done.exit_code == 2
    assert f"{file}: {said}" in done.output
    assert "unicode string" not in done.output
    assert not root.exists()


@pytest.mark.usefixtures("root")
def test_empty_run_list_suggests_a_run_command() -> None:
    done = invoke("runs", "-n", "1")
    assert done.exit_code == 0
    assert "labkit run read-scaling" in done.output


@pytest.mark.parametrize("words", [("report", "nowhere"), ("compare", "nowhere", "latest")])
def test_unknown_run_error_lists_the_newest_runs(run: Run, words: tuple[str, ...]) -> None:
    done = invoke(*words)
    assert done.exit_code == 2
    assert "no run 'nowhere'" in done.output
    assert run.id in done.output


def test_bad_output_path_or_missing_pdf_browser_is_refused_before_rendering(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr("labkit.analysis.report.pdf._MAC_APPLICATION_FOLDERS", ())
    refused = {
        ("-o", str(tmp_path / "missing" / "page.html")): f"there is no folder '{tmp_path / 'missing'}'",
        ("-o", str(tmp_path)): "is a directory",
        ("--pdf",): "a PDF is printed by Chromium",
    }
    for words, reason in refused.items():
        done = invoke("report", run.id, *words)
        assert done.exit_code == 2
        assert reason in done.output
    assert not run.report_path.exists()


def test_compare_json_gives_several_run_ids_as_a_list_and_one_as_a_string(root: Path) -> None:
    a, b, c = (build(root, Recipe(workloads=("get-user",), rounds=1, seed=seed)).id for seed in range(3))
    _, told = answers.invoke(f"labkit compare {a},{b} {c} --json")
    assert (told["a"], told["b"]) == ([a, b], c)
    assert told["answer"]["says"].startswith("Inconclusive")
