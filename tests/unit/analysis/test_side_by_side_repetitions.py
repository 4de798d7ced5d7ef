"""`side_by_side` with lists of runs: pooling, intervals, notes, Markdown and the brief form."""

import random

import nbformat
import numpy as np
import pytest
import scipy.stats
from fixtures.hand_ins import render_on_github, run_hand_in
from fixtures.synthetic_runs import ARMS, Recipe, as_if_asked, build, sample_of, shares_samples

import labkit
from labkit._internal import paths
from labkit._internal.number_formatting import format_change_interval, format_relative_change
from labkit.analysis.frames.compared_loads import REQUEST_METRICS
from labkit.analysis.statistics import compare
from labkit.analysis.summaries.load_comparison import LoadComparison, estimate_change
from labkit.labs.lab_report import build_warnings
from labkit.results.store import save_script

pytestmark = pytest.mark.slow
LATENCIES = {"p50_ms": "p50, ms", "p90_ms": "p90, ms", "p99_ms": "p99, ms"}
LABELS = {"requests_per_s": "per second", **LATENCIES}


@pytest.fixture
def measure(tmp_path, monkeypatch):
    """Return a function that stores a short run of get-user on one arm, each time with another seed."""
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    seeds = iter(range(1, 1000))

    def store(rate=200.0, **recipe):
        small = {"workloads": ("get-user",), "arms": ARMS[:1], "rounds": 1, "block_s": 1.0, "warmup_s": 0.2, "vus": 8}
        return build(paths.runs_folder(), Recipe(rate=rate, seed=next(seeds), **small | recipe))

    return store


def notes_of(runs, **options):
    return " ".join(labkit.tables.side_by_side(runs, **options).attrs["notes"])


@pytest.mark.before_release
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("seed", range(6))
def test_table_and_compare_agree_on_unpaired_lists(measure, seed):
    rng = random.Random(seed)
    users, arms = rng.choice([(8,), (4, 8)]), (ARMS[:1], rng.choice([ARMS[:1], ARMS[1:]]))
    runs = {
        title: [measure(rng.uniform(150, 400), vus=vus, arms=arm) for vus in users for _ in range(rng.randint(*counts))]
        for title, arm, counts in zip(("before", "after"), arms, [(3, 4) if seed % 2 else (1, 3)] * 2, strict=True)
    }
    rng.shuffle(runs["after"])
    expected, table = labkit.compare(*runs.values()), labkit.tables.side_by_side(runs, brief=True)
    frame = labkit.frames.side_by_side(runs).set_index("metric")
    groups = LoadComparison(runs).groups
    assert [group.conditions.get("vus") for group in groups] == (list(users) if len(users) > 1 else [None])
    for metric in REQUEST_METRICS:
        rows = expected.loc[[metric]]
        assert frame.loc[[metric], [*runs]].to_numpy() == pytest.approx(rows[[*runs]].to_numpy())
        for group, row in zip(groups, rows.itertuples(), strict=True) if metric in LABELS else ():
            text, interval = format_relative_change(row.relative), estimate_change(*group.loads, metric).interval
            if row.unit == "run":
                assert interval == pytest.approx((row.relative_low, row.relative_high))
                text += f" ({format_change_interval(row.relative_low, row.relative_high)})"
            assert table.loc[(group.name, "requests", LABELS[metric]), "change"] == text


def test_pairing_cancels_drift_and_the_notes_name_the_kind_of_interval(measure):
    drift, gains = (200, 400, 800), (1.19, 1.2, 1.22)
    runs = {"before": [measure(rate) for rate in drift]}
    runs["after"] = [measure(rate * gain) for rate, gain in zip(drift, gains, strict=True)]
    unpaired, paired = (
        estimate_change(*LoadComparison(runs, paired=paired).groups[0].loads, "requests_per_s")
        for paired in (False, True)
    )
    assert (unpaired.verdict, paired.verdict) == ("inconclusive", "higher")
    before, after = (np.array([run.table()["requests_per_s"].item() for run in runs[title]]) for title in runs)
    assert (paired.baseline, paired.other) == pytest.approx((before.mean(), after.mean()))
    low, high = np.exp(scipy.stats.ttest_rel(np.log(after), np.log(before)).confidence_interval()) - 1
    assert paired.interval == pytest.approx((low, high), abs=0.015)
    assert "unpaired runs" in notes_of(runs)
    assert "pairs of runs" in notes_of(runs, paired=True)
    assert "relative to “before”" in notes_of(runs)


def test_repeated_runs_with_two_arms_are_paired_by_run(measure):
    runs = {"get-user": [measure(rate, arms=ARMS) for rate in (200, 400, 800)]}
    assert list(labkit.frames.side_by_side(runs))[3:] == list(ARMS)
    assert "pairs of runs" in notes_of(runs)


def test_number_of_users_that_one_list_lacks_has_no_change(measure):
    runs = {"before": [measure(vus=4), measure(vus=8)], "after": [measure(vus=2), measure(vus=8)]}
    rates = labkit.tables.side_by_side(runs).xs("per second", level=2).droplevel(1)
    assert list(rates) == ["before", "after", "change"]
    assert {name: bool(change) for name, change in rates["change"].items()} == {
        "get-user, 4 users": False,
        "get-user, 8 users": True,
        "get-user, 2 users": False,
    }


def test_each_number_of_users_has_its_own_change(measure):
    sweep = {vus: measure(50.0 * vus, workloads=("search-users",), arms=ARMS, rounds=3, vus=vus) for vus in (4, 8)}
    own_changes = {
        vus: labkit.tables.side_by_side(run).loc[("search-users", "requests", "per second"), "change"]
        for vus, run in sweep.items()
    }
    assert all("…" in change for change in own_changes.values())
    for runs in (sweep, [*sweep.values()], {vus: [run] for vus, run in sweep.items()}):
        table = labkit.tables.side_by_side(runs)
        assert list(table.filter(like="change")) == ["change"]
        for vus, change in own_changes.items():
            assert table.loc[(f"search-users, {vus} users", "requests", "per second"), "change"] == change


@shares_samples
def test_concurrency_sweep_has_rows_for_each_number_of_users():
    run = sample_of("concurrency-sweep")
    frame = labkit.frames.side_by_side(run)
    shown = frame.query("metric == 'requests_per_s'").set_index("vus")
    for row in run.table().itertuples():
        assert shown.loc[row.vus, row.arm] == row.requests_per_s
    cpu = frame.query("node == 'pg1' and metric == 'cpu_percent'")["primary-only"]
    assert cpu.iloc[0] < cpu.iloc[-1]


@pytest.mark.filterwarnings("ignore:With fewer than three runs")
@pytest.mark.parametrize("condition", ["checksum", "rate", "connections", "users", "timeout_s"])
def test_runs_with_other_conditions_are_not_repetitions(measure, condition):
    def measure_with(value):
        run = measure(value, rounds=3)
        if condition == "checksum":
            save_script(run, "script", f"SELECT {value}")
            return run
        return as_if_asked(run, "read-scaling", **{condition: value})

    runs = {title: [measure_with(50), measure_with(200)] for title in ("before", "after")}
    measured = [[run.table()["requests_per_s"].item() for run in pair] for pair in zip(*runs.values(), strict=True)]
    frames = [labkit.frames.side_by_side(runs, paired=paired) for paired in (False, True)]
    for rows in (
        *(frame.query("metric == 'requests_per_s'") for frame in frames),
        labkit.compare(*runs.values()).loc["requests_per_s"],
    ):
        assert rows[[*runs]].to_numpy() == pytest.approx(np.array(measured))
        assert rows[condition].nunique() == 2
    verdicts = labkit.expect(runs["after"], "requests/s > -50 %", against=runs["before"]).rows
    assert [row.value for row in verdicts] == pytest.approx([after / before - 1 for before, after in measured])
    # Baseline and candidate may differ in the condition.
    few, many = runs["before"]
    assert "+" in labkit.tables.side_by_side({"few": few, "many": many})["change"].iloc[0]
    assert labkit.compare(few, many).loc["requests_per_s", "relative"] == pytest.approx(3, rel=0.2)


def test_connections_that_follow_from_the_users_keep_the_rows_together(measure):
    def measure_with(vus, nodes):
        return as_if_asked(measure(vus=vus), "read-scaling", connections=vus * nodes)

    runs = {title: [measure_with(vus, nodes) for vus in (4, 8)] for title, nodes in {"before": 1, "after": 2}.items()}
    frame = labkit.frames.side_by_side(runs).query("metric == 'requests_per_s'")
    assert frame["vus"].tolist() == [4, 8]
    assert frame[[*runs]].notna().all(axis=None)


def test_invalid_load_is_marked_and_gets_no_change(measure):
    table = labkit.tables.side_by_side({"a": measure(), "b": measure(400, wrong=50), "c": measure(400)})
    assert ["not valid" in cell for cell in table.iloc[0, :3]] == [False, True, False]
    assert set(table["change: b"]) == {"–"}
    assert "%" in table["change: c"].iloc[0]


def test_all_problems_of_the_lists_are_reported_together(measure):
    first, second, third = measure(), measure(), measure()
    with pytest.raises(labkit.BadInput) as raised:
        labkit.tables.side_by_side({"before": [first, first, second], "after": []})
    assert len(raised.value.problems) == 2
    with pytest.raises(labkit.BadInput, match="paired"):
        labkit.frames.side_by_side({"before": [first, second], "after": [third]}, paired=True)


def test_notes_name_unequal_conditions_and_only_those(measure):
    usual = measure()
    assert "differ" not in notes_of({"a": usual, "b": measure(arms=ARMS[1:])})
    assert "users: 8 in “a” and 1 in “b”" in notes_of({"a": usual, "b": measure(vus=1)})
    assert "second: none in “a” and 200 in “b”" in notes_of({"a": usual, "b": measure(offered_per_s=200)})
    more_connections = measure(arms=("primary-only-more-connections",))
    assert "connections: 4 in “a” and 8 in “b”" in notes_of({"a": usual, "b": more_connections})
    assert "not repetitions" not in notes_of({"a": usual, "b": [measure(), measure(block_s=2.0)]})


def test_label_with_older_runs_says_so(measure):
    runs = [measure(), measure(), measure()]
    for run, label in zip(runs, ("old", "old", "new"), strict=True):
        run.update(label=label)
    assert "“old” has 1 older run" in notes_of(["old", "new"])
    assert "older run" not in notes_of({"old": runs[:2], "new": "new"})


def test_invalid_run_is_shown_and_named_once_in_a_hand_in(measure, tmp_path):
    invalid = measure(wrong=50)
    runs = {"before": [measure(), measure()], "after": [measure(), invalid]}
    table, (warning, *_) = labkit.tables.side_by_side(runs), invalid.warnings
    assert invalid.answer.problems
    assert f"“after”, run 2: {warning}" in table.attrs["notes"]
    assert "not measured" not in table.iloc[0].tolist()

    tables = [{"text/html": table._repr_html_()}] * 2
    for bundles in (tables, [*tables, *(dict(output.data) for output in build_warnings({"invalid": invalid}))]):
        outputs = [nbformat.v4.new_output("display_data", data) for data in bundles]
        cell = nbformat.v4.new_code_cell("show()", outputs=outputs, execution_count=1)
        nbformat.write(nbformat.v4.new_notebook(cells=[cell]), tmp_path / "lab.ipynb")
        assert run_hand_in(tmp_path / "lab.ipynb", "-o", tmp_path / f"{len(bundles)}.md").exit_code == 0
        text = render_on_github((tmp_path / f"{len(bundles)}.md").read_text(encoding="utf-8")).text
        assert [" ".join(text.split()).count(each) for each in invalid.warnings] == [1] * len(invalid.warnings)


def test_markdown_has_the_cells_and_notes_as_text(measure, monkeypatch):
    titles = ["a | *b* <i>", "[c](d) `e` _f_\\"]
    table = labkit.tables.side_by_side(dict(zip(titles, (measure(), measure(400)), strict=True)), brief=True)
    page = render_on_github(table.to_markdown())
    assert [cell.text for cell in page("th")] == ["get-user", *titles, "change"]
    rows = [[cell.text for cell in row("td")] for row in page.tbody("tr") if not row.strong]
    assert rows == [[label, *cells] for (_, _, label), *cells in table.itertuples()]
    assert [item.text for item in page("li")] == table.attrs["notes"]
    monkeypatch.setattr("pandas.DataFrame.to_markdown", lambda _, **options: options)
    assert table.to_markdown(index=False) == {"index": False}


def test_latex_has_a_row_for_each_figure_and_the_titles_as_text(measure):
    table = labkit.tables.side_by_side({"5% & $a_b": measure(), r"\c{d}": measure(400)}, brief=True)
    header, *rows = (line.split(" & ") for line in table._repr_latex_().splitlines() if line.endswith(r" \\"))
    assert header[1:3] == [r"5\% \& \$a\_b", r"\textbackslash{}c\{d\}"]
    assert [len(row) for row in rows] == [4] * len(table)
    assert rows[0][1:3] == list(table.iloc[0, :2])


def test_brief_form_keeps_the_primary_and_the_cpu_of_the_others(measure):
    runs = {"before": measure(), "after": measure()}
    full, brief = (labkit.tables.side_by_side(runs, brief=brief) for brief in (False, True))
    assert brief.to_dict() == full.loc[brief.index].to_dict()
    frame = labkit.frames.side_by_side(runs, brief=True)
    assert len(frame) == len(brief)
    assert frame.groupby("node")["metric"].agg(set).to_dict() == {
        "": set(REQUEST_METRICS),
        "pg1": {"cpu_percent", "node_load", "memory_bytes", "read_bytes_per_s", "written_bytes_per_s", "connections"},
        "pg2": {"cpu_percent"},
        "pg3": {"cpu_percent"},
    }


@shares_samples
def test_search_for_the_highest_throughput_has_the_figures_of_its_own_table():
    run = sample_of("max-throughput")
    expected = run.table().iloc[0]
    in_table = labkit.frames.side_by_side(run).query("node == ''").set_index("metric").iloc[:, -1]
    in_comparison = compare.runs([run], [run]).set_index("metric")["baseline"]
    for metric in ("requests_per_s", "p50_ms", "p99_ms"):
        assert in_table[metric] == in_comparison[metric] == pytest.approx(expected[metric])


def test_table_names_a_difference_in_load_generators(measure):
    runs = {"one": measure(), "four": measure()}
    for run, processes in zip(runs.values(), (1, 4), strict=True):
        run.record.parameters["processes"] = processes
    assert "differ in their load generators: 1 in “one” and 4 in “four”" in notes_of(runs)
