"""A run's summary never claims more than its confidence intervals, rounds or trials support."""

import math
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from fixtures.run_records import a_host_cpu
from hypothesis import given, settings
from hypothesis import strategies as st

import labkit
from labkit._internal.number_formatting import (
    format_change_interval,
    format_duration,
    format_number,
    format_percent,
    format_value_interval,
)
from labkit.analysis.formatting import SentenceList
from labkit.analysis.html_charts import (
    Annotation,
    Axis,
    Bar,
    BarChart,
    ChangeChart,
    GridCell,
    GridChart,
    PhaseChart,
    Plot,
    Segment,
    Series,
)
from labkit.analysis.summaries import html, paired_changes
from labkit.experiments import catalogue
from labkit.results.schema import BuiltinFailoverBlock, LoadBlock
from labkit.results.schema.answer import Answer, Caveat, FollowUp, KeyFigure
from labkit.results.store import Run, read_run

pytestmark = pytest.mark.slow

SHARES = st.floats(-0.95, 20) | st.floats(-0.02, 0.02)


def numbers(text):
    return [float(each.replace("−", "-").replace(",", "")) for each in re.findall(r"[−+]?\d[\d,]*(?:\.\d+)?", text)]


@st.composite
def rows_of_one_measure(draw):
    better = draw(st.sampled_from(["more", "less"]))
    limits = draw(st.lists(st.tuples(SHARES, SHARES, SHARES).map(sorted), min_size=1, max_size=3))
    return [
        KeyFigure(label="abc"[i], measure="m", before=1.0, value=1 + mid, change=mid, low=low, high=high, better=better)
        for i, (low, mid, high) in enumerate(limits)
    ]


@pytest.mark.quick
@settings(max_examples=150)
@given(rows_of_one_measure())
def test_gain_verdict_agrees_with_all_confidence_intervals(rows):
    gains = [(row.low, row.high) if row.better == "more" else (-row.high, -row.low) for row in rows]
    least, most = 100 * min(low for low, _ in gains), 100 * max(high for _, high in gains)
    said = paired_changes.assess_gain(rows)
    rose = [low > 0 and abs(row.change) >= 0.1 for row, (low, _) in zip(rows, gains, strict=True)]
    fell = [high < 0 and abs(row.change) >= 0.1 for row, (_, high) in zip(rows, gains, strict=True)]
    assert said.headline.startswith("Yes") == all(rose)
    assert said.headline.startswith("No:") == all(fell)
    assert said.headline.startswith("In part") == (any(rose) and not all(rose))
    assert bool(re.search("% (fewer|higher)", said.headline + said.detail)) == any(fell)
    is_small = all(abs(row.change) < 0.1 and -0.15 <= row.low <= 0 <= row.high <= 0.15 for row in rows)
    if not any(rose + fell):
        assert said.headline.startswith("Slightly") == any(not row.low <= 0 <= row.high for row in rows)
    assert (said.headline == "About the same.") == is_small
    if "at least" in said.detail:
        assert numbers(said.detail)[0] <= min(abs(least), abs(most)) + 1e-6
    if said.outcome == "some gain":
        named = set(said.headline.removesuffix(".").split()) & set("abc")
        assert named == {row.label for row, has_risen in zip(rows, rose, strict=True) if has_risen}


@settings(max_examples=150)
@given(st.tuples(SHARES, SHARES).map(sorted), st.tuples(st.floats(0, 1e7), st.floats(1e-6, 1e7)).map(sorted))
def test_formatted_interval_contains_the_exact_interval(change, value):
    low, high = numbers(format_change_interval(*change))
    assert low - 1e-6 <= 100 * change[0] <= 100 * change[1] <= high + 1e-6
    *lower, upper = numbers(format_value_interval(*value))
    assert sum(lower) <= value[0] * (1 + 1e-6)
    assert value[1] <= upper * (1 + 1e-6)


def test_false_gains_and_wrong_upper_bounds_occur_in_at_most_5_percent_of_runs():
    """12 rounds with a skewed noise of 10 %, on a machine whose speed changes by half."""
    rng, claimed, bounded, held = np.random.default_rng(1), 0, 0, 0
    for _ in range(400):
        speed, noise = rng.uniform(1, 2, 12), rng.lognormal(0, 0.1, (3, 12))
        same, better = (
            paired_changes.assess_gain(
                [paired_changes.build_paired_row("a", "m", "more", speed * noise[0], speed * side)]
            )
            for side in (noise[1], 1.05 * noise[2])
        )
        claimed += same.outcome == "gain"
        bounded += better.outcome in ("no gain", "loss")
        held += better.outcome == "no gain" and numbers(better.detail)[-1] >= 5
    assert claimed <= 0.05 * 400
    assert bounded - held <= 0.05 * 400


@given(st.lists(st.tuples(st.floats(1, 1e5), st.floats(1, 1e5)), max_size=8))
def test_baseline_and_candidate_values_agree_with_their_relative_change(rounds):
    row = paired_changes.build_paired_row("a", "m", "more", [a for a, _ in rounds], [b for _, b in rounds])
    if len(rounds) < 3:
        assert (row.change, row.low, paired_changes.assess_gain([row]).headline) == (None, None, "Inconclusive.")
    elif row.change is not None:
        assert row.value / row.before == pytest.approx(1 + row.change)


@pytest.mark.parametrize(
    ("said", "expected"),
    [
        (format_number(13_249.7), "13,200"),
        (format_number(7448), "7,448"),
        (format_number(math.nan), "–"),
        (format_duration(86.6), "87 ms"),
        (format_duration(999.7), "1 s"),
        (format_duration(20_400), "20 s"),
        (format_percent(0.9996), "over 99 %"),
        (format_percent(1e-11), "below 0.001 %"),
        (format_value_interval(0.0000000011, 0.54), "below 0.54"),
        (format_change_interval(-0.057, 0.109), "−6 … +11"),
    ],
)
def test_figures_are_rounded_to_a_few_significant_digits(said, expected):
    assert said == expected


def test_user_supplied_names_are_html_escaped():
    name = '<script>"mine"</script>'
    row = KeyFigure(label=name, measure=name, before=1.0, value=2.0, change=1.0, low=0.5, high=1.5, better="more")
    asked = FollowUp(question=name, answer=f"`{name}`", section=name, command=name)
    facts = {"doubts": [Caveat(phrase=name, tag=name)], "next": [asked], "problems": [name]}
    answer = Answer(question=name, says=name, adds=name, short=name, **facts)
    assert "<script>" not in SentenceList([name])._repr_html_()
    for chart in (
        ChangeChart([row], (name, name)),
        BarChart(name, [Bar(name, 1.0, name, name, parts=[Segment(name, 1.0, name)])], name),
        PhaseChart(name, [Segment(name, 1.0, name)]),
        GridChart(name, [name], {name: [GridCell(name, name)]}),
        Plot(
            name,
            [Series(name, [1.0], [1.0], shape="dots", labels=[name])] * 2,
            Axis(name),
            marks=[Annotation(name, 1.0)],
        ),
    ):
        page = html.render_for_notebook(answer, chart, name)
        assert name not in page
        assert '"mine"' not in page


def test_arms_without_a_common_round_are_not_compared(make_run):
    run = make_run(rounds=2, workloads=("get-user",))
    run.update(blocks=[b for b in run._blocks_of(LoadBlock) if (b.arm == "primary-only") == (b.round == 0)])
    assert re.search("Nothing.*No round", run.answer.heading)


def test_loss_in_one_workload_is_reported_when_another_is_unchanged(make_run):
    answer = make_run(rates={("get-user", "replicas-round-robin"): 600}).answer
    assert re.search("40 % fewer.*get-user", answer.says)
    assert "search-users: about the same" in answer.adds


def test_open_loop_summary_asks_what_limited_the_throughput_of_the_primary_only_arm(make_run):
    answer = make_run(workloads=("get-user",), offered_per_s=1000.0).answer
    assert re.search("limited.*primary alone", answer.next[1].question)


@pytest.mark.quick
def test_failover_summary_counts_lost_rows_and_phases_sum_to_the_outage():
    run = labkit.open_run("3c6e03")
    assert re.search("7,448.*lost.*87 ms", run.answer.heading)
    plot, phases = catalogue.get_experiment("failover").summary_module.build_summary_chart(run).charts
    assert sum(part.value for part in phases.parts) == pytest.approx(run.blocks[0].rto_ms)
    lost, kept, _ = (np.array(series.y) for series in plot.series)
    step = plot.series[0].x[1] - plot.series[0].x[0]
    assert ((lost - kept)[lost > 0] * step).sum() == pytest.approx(7448)


def test_summary_names_a_manager_that_would_refuse_to_promote(tmp_path):
    run = read_run(Path(shutil.copytree(labkit.open_run("422c93").path, tmp_path / "failover" / "copy")))
    (trial,) = run._blocks_of(BuiltinFailoverBlock)
    assert "refuse" not in str(labkit.verdicts(run))
    run.update(blocks=[trial.with_changes(choices=trial.choices | {"repmgr": None})])
    assert "repmgr would refuse" in str(labkit.verdicts(read_run(run.path)))


def test_loss_is_not_blamed_on_an_inactive_sync_mode_or_an_unpromoted_replica():
    run = read_run(labkit.open_run("3c6e03").path)
    assert "disconnects the replicas" in run.answer.next[0].answer
    run.record.blocks = [
        run.blocks[0].with_changes(mode="ANY 1", level="local", fault="kill-one-behind", rejoined=None)
    ]
    assert run.answer.short.startswith("ANY 1/local: 7,448 rows lost")
    assert "No commit waited" in run.answer.next[0].answer
    assert "None ran" not in str(labkit.verdicts(run))


def test_manual_failover_warning_precedes_the_shared_cpu_warning(tmp_path):
    run = read_run(Path(shutil.copytree(labkit.open_run("422c93").path, tmp_path / "failover" / "copy")))
    disturbed = [block.with_changes(host_cpu=a_host_cpu(others=0.9, idle=0.0)) for block in run.blocks]
    run.update(blocks=disturbed)
    run = Run(run.path, run.record.model_copy(update={"parameters": dict(run.parameters) | {"by_hand": True}}))
    assert [doubt.tag for doubt in run.answer.doubts][:2] == ["by hand", "shared CPU"]
    assert all("includes your time" in run._repr_mimebundle_()[kind] for kind in ("text/plain", "text/html"))
