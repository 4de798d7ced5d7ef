"""The part of a report that shows what limited throughput: the bars of CPU use, and a sentence for each load."""

from markupsafe import Markup

from labkit._internal.names import LOAD_TEST
from labkit.analysis.frames.load_usage import list_load_usages
from labkit.analysis.frames.saturation_rules import find_saturation
from labkit.analysis.html_charts.cpu_shares import build_cpu_shares_chart, label_load
from labkit.analysis.html_charts.markup import tag
from labkit.analysis.summaries.html import add_no_break_spaces
from labkit.results.schema.events import UserOperation
from labkit.results.store import Run


def render_limits(run: Run) -> Markup:
    """Render the limits of a run that measures steady loads; empty for any other run, or without CPU figures."""
    if run.experiment not in ("read-scaling", "cpu-budget", LOAD_TEST) or run._events_of(UserOperation):
        return Markup()
    loads = list_load_usages(run)
    if not any(load.cpu for load in loads):
        return Markup()
    sentences = [
        tag("li", tag("b", f"{label_load(load.arm, load)}."), " ", add_no_break_spaces(find_saturation(load).text))
        for load in loads
    ]
    return tag("div.lk", build_cpu_shares_chart({"": run}).html()) + tag("ul", sentences)
