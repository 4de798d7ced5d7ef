"""Demo: compare EXPLAIN of a query on a primary and a replica, with and without an index."""

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from markupsafe import Markup

from labkit.analysis.html_charts import Chart, StackedCharts
from labkit.analysis.html_charts.markup import render_titled_figure, tag
from labkit.analysis.summaries.explain_diagnosis import TimingDiagnosis, list_scan_types
from labkit.course.demos.base import Demo, DemoButton, DemoView
from labkit.kit.explain_statements import explain
from labkit.kit.measuring import user_scripts
from labkit.kit.temporary.factory import cluster
from labkit.loadgen.explain import BoundStatement, fetch_plan_text
from labkit.loadgen.workloads.script import builtin_scripts

_TIMEOUT_S = 5.0
_PLAN_STYLE = (
    "font-size:.78em;line-height:1.3;margin:0;padding:.5em;background:var(--band);white-space:pre;overflow-x:auto"
)


@dataclass(frozen=True)
class _QueryPlansChart(Chart):
    texts: Mapping[str, str]

    def html(self) -> Markup:
        caveat = "one extra execution: a single timing is unreliable"
        plans = [
            render_titled_figure("plan", server, tag("pre", text, style=_PLAN_STYLE), hint=caveat)
            for server, text in self.texts.items()
        ]
        return tag("div.beside", plans)


class ExplainComparisonDemo(Demo):
    """A demo that runs EXPLAIN for the student's query on a primary and a replica, and compares the results."""

    title = "Ask the servers why"
    introduction = "A primary, a replica, and 300,000 orders. Run EXPLAIN on both, and compare the plans."
    startup_status = "creating two servers and the orders (6 s)"
    editable_text = builtin_scripts.COUNT_ORDERS_SQL.strip()

    @contextlib.contextmanager
    def run_servers_and_load(self) -> Iterator[None]:
        self.explanation: TimingDiagnosis | None = None
        self._plans: _QueryPlansChart | None = None
        self._has_index = False
        with cluster(replicas=1, settings={"shared_buffers": "128MB"}) as self._servers:
            user_scripts.create_tables(builtin_scripts.EXAMPLE_TABLE, self._servers)
            yield

    def _explain_on_both_servers(self) -> None:
        self.explanation = self._plans = None
        explanation = explain(self._servers, self.editable_text or "", seconds=3, timeout_s=_TIMEOUT_S)
        statement, nodes = (
            BoundStatement(self.editable_text or ""),
            (self._servers.primary(), self._servers.replicas()[0]),
        )
        self._plans = _QueryPlansChart(
            {f"{node.name}, {node.role()}": fetch_plan_text(node, statement, _TIMEOUT_S) for node in nodes}
        )
        self.explanation = explanation

    def _toggle_index(self) -> None:
        with self._servers.primary().session() as connection:
            connection.execute("DROP INDEX regions" if self._has_index else "CREATE INDEX regions ON orders (region)")
        self._has_index = not self._has_index
        self._servers.wait_for_catchup()
        self._explain_on_both_servers()

    def current_view(self) -> DemoView:
        progress = "running the query up to 60 times on each server, interleaved (3 s)"
        buttons = [
            DemoButton("EXPLAIN (ANALYZE, BUFFERS) on both", self._explain_on_both_servers, progress),
            DemoButton("Drop the index" if self._has_index else "Add an index on region", self._toggle_index, progress),
        ]
        if self.explanation is None or self._plans is None:
            return DemoView("Both servers have the same orders.", "Will they choose the same plan?", None, buttons)
        chart = StackedCharts([self.explanation.build_bar_chart(), self._plans])
        return DemoView(self.explanation.says, self._choose_hint(self.explanation), chart, buttons)

    def _choose_hint(self, explanation: TimingDiagnosis) -> str:
        if explanation.cause == "visibility check":
            test = "" if self._has_index else " If that is the cause, an index-only scan should show no difference."
            return f"Compare the plans, and the lines with Buffers. {explanation.because}{test}"
        if explanation.cause == "no difference" and list_scan_types(explanation.measured.replica) == "Index Only Scan":
            return (
                "An index-only scan checks the table's visibility map instead of its rows, and a replica trusts "
                "that map. Now change the query: replace count(*) with sum(total), or try your own."
            )
        return explanation.because + (" Press EXPLAIN again." if not explanation.is_ratio_known else "")
