"""Imports whose labels are long, such as the URLs of JMeter's recorder."""

import re

import numpy as np
import pytest

from labkit.analysis.summaries.plain_text import render_summary, render_table
from labkit.analysis.summaries.run_comparison import build_comparison_chart, summarize_comparison
from labkit.importers.request_logs.log_import import import_logs
from labkit.results.schema.answer import KeyFigure

pytestmark = pytest.mark.before_release


def test_long_labels_stay_distinct(tmp_path, monkeypatch):
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path / "data"))
    labels = [f"GET {'/user' * parts}/{verb}{'/page' * parts}" for parts in (7, 30) for verb in ("get", "search")]
    rows = [f"{1_700_000_000_000 + 50 * n},5,{labels[n % 4]},200,true" for n in range(400)]
    (log := tmp_path / "a.jtl").write_text("\n".join(["timeStamp,elapsed,label,responseCode,success", *rows, ""]))
    run = import_logs("jmeter", [str(log)], by="label", warmup_s=np.int64(0))
    counts = run.requests().workload.value_counts()
    assert counts.tolist() == [100] * 4
    assert set(labels[:2]) < set(counts.index)
    assert max(map(len, counts.index)) <= 100


def test_summary_names_the_labels_that_were_merged_without_their_query_strings(tmp_path, monkeypatch):
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path / "data"))
    labels = ["GET /api?key=s3cret", "GET /api?key=other", "GET /user?id=1", "login"]
    rows = [f"{1_700_000_000_000 + 50 * n},5,{labels[n % 4]},200,true" for n in range(400)]
    (log := tmp_path / "a.jtl").write_text("\n".join(["timeStamp,elapsed,label,responseCode,success", *rows, ""]))
    run = import_logs("jmeter", [str(log)], by="label")
    assert run.requests().workload.value_counts().to_dict() == {"GET /api": 200, "GET /user": 100, "login": 100}
    (note,) = (note for note in run.answer.notes if "GET /" in note)
    assert ("GET /api" in note, "GET /user" in note, "s3cret" in note) == (True, False, False)


def test_truncated_labels_stay_distinct_in_the_terminal():
    labels = [f"GET {'/user' * 14}/{end}" for end in ("get", "search/page/1", "search/page/2")]
    lines = render_table([KeyFigure(label=label, measure="p50, ms", value=5) for label in labels], ("", ""), 60)
    assert len(set(lines)) == len(labels)
    assert max(map(len, lines)) <= 60


@pytest.mark.slow
@pytest.mark.parametrize(
    ("labels", "sides", "success", "expected"),
    [
        (14, 1, "true", ["6 of 14 workloads"]),
        (14, 2, "true", ["6 of 14 workloads"]),
        (14, 2, "false", ["6 of 14 workloads"]),
        (4, 3, "true", ["6 of 8 comparisons"]),
        (5, 2, "true", ["6 of 20 figures"]),
        (1, 1, "true", []),
    ],
)
def test_short_summary_counts_the_labels_that_it_omits(tmp_path, monkeypatch, labels, sides, success, expected):
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path / "data"))
    rows = [f"{1_700_000_000_000 + 50 * n},5,page {n % labels},200,{success if n % 5 else 'true'}" for n in range(420)]
    for side in range(sides):
        lines = ["timeStamp,elapsed,label,responseCode,success", *(f"{side + 1}{row[1:]}" for row in rows), ""]
        (tmp_path / f"{side}.jtl").write_text("\n".join(lines))
    run = import_logs("jmeter", [f"side{side}={tmp_path}/{side}.jtl" for side in range(sides)], by="label")
    assert re.findall(r"The summary lists (.+?)\.", " ".join(render_summary(run.answer).split())) == expected
    assert len(re.findall(r"\b6 of \d+ ", run._repr_mimebundle_()["text/html"])) == len(expected)
    if (labels, sides) == (14, 1):
        comparison = summarize_comparison(run, run)
        assert comparison.rows_note == "The summary lists 6 of 14 loads."
        assert comparison.rows_note in build_comparison_chart(comparison).html()


def test_comparison_counts_omitted_figures_although_it_lists_every_label(tmp_path, monkeypatch):
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path / "data"))
    rows = [f"{1_700_000_000_000 + 50 * n},5,page {n % 5},200,true" for n in range(420)]
    (tmp_path / "log.jtl").write_text("\n".join(["timeStamp,elapsed,label,responseCode,success", *rows, ""]))
    run = import_logs("jmeter", [f"{tmp_path}/log.jtl"], by="label")
    assert summarize_comparison(run, run).rows_note == "The summary lists 6 of 10 figures."


def test_labels_of_only_one_variant_do_not_count_as_omitted(tmp_path, monkeypatch):
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path / "data"))
    for side, labels in enumerate(["xy", "xz"]):
        rows = [f"{side + 1}{700_000_000_000 + 50 * n},5,{labels[n % 2]},200,true" for n in range(420)]
        (tmp_path / f"{side}.jtl").write_text("\n".join(["timeStamp,elapsed,label,responseCode,success", *rows, ""]))
    run = import_logs("jmeter", [f"side{side}={tmp_path}/{side}.jtl" for side in range(2)], by="label")
    assert {row.label for row in run.answer.rows} == {"x"}
    assert not run.answer.rows_note
