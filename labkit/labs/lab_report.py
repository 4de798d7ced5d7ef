"""The parts that make an exported lab a report: its finding, what ran, and its warnings."""

import datetime as dt
from collections.abc import Mapping, Sequence

from markupsafe import Markup

from labkit._internal import distribution
from labkit._internal.number_formatting import format_gib, format_quantity, join_with_and
from labkit.analysis.html_charts.markup import tag
from labkit.analysis.html_charts.notebook_output import CellOutput, build_html_output
from labkit.analysis.metric_definitions import CONTAINER_PROVIDERS
from labkit.analysis.summaries.caveats import SHARED_CPU_TAG
from labkit.analysis.summaries.html import render_inline_code
from labkit.analysis.summaries.run_conditions import describe_limits, describe_virtual_machine
from labkit.analysis.summaries.run_warnings import SharedWarning, group_warnings, make_condition_key
from labkit.clusters.cluster import Cluster
from labkit.clusters.system import host_info
from labkit.kit.measuring.container_limits import read_container_limits
from labkit.labs.provenance import kernel_page
from labkit.results.schema.answer import PAUSED_REPLAY_TAG, STALE_REPLICA_TAG
from labkit.results.store import Run

_PROVIDERS = {
    "embedded": "embedded (processes on this machine)",
    "docker": "docker (a container for each server)",
    "compose": "compose (a Docker Compose project)",
}
_LEFT = "text-align: left"


def build_finding(sentences: Sequence[str], runs: Mapping[str, Run]) -> CellOutput:
    """Render a finding with its first sentence in bold. A sentence on invalid runs and stale replicas comes first."""
    first, *others = [*name_unreliable_runs(runs), *filter(None, sentences)]
    return build_html_output(tag("strong", render_inline_code(first)) + " " + render_inline_code(" ".join(others)))


def build_finding_list(lines: Mapping[str, str | list[str]], runs: Mapping[str, Run], answer: str = "") -> CellOutput:
    """Render a finding: any invalid runs and stale replicas, the `answer` in bold, and a line for each subject."""
    lines = {**lines, "Disturbed": _name_disturbed_runs(runs)}
    items = [tag("li", tag("b", f"{name}."), " ", _render_line(text)) for name, text in lines.items() if text]
    headlines = [tag("strong", render_inline_code(text)) for text in (*name_unreliable_runs(runs), answer) if text]
    return build_html_output(*headlines, tag("ul", Markup("\n").join(items)))


def _render_line(text: str | list[str]) -> Markup:
    if isinstance(text, str):
        return render_inline_code(text)
    return tag("ul", Markup("\n").join(tag("li", render_inline_code(item)) for item in text))


def _name_disturbed_runs(runs: Mapping[str, Run]) -> str:
    """Return a sentence that names the runs which had to share the CPU; empty if there are none."""
    names = [name for name, run in runs.items() if any(each.tag == SHARED_CPU_TAG for each in run.answer.doubts)]
    if not names:
        return ""
    during = "every load" if len(names) == len(runs) > 1 else join_with_and(f"“{name}”" for name in names)
    return f"Other work competed for the CPU during {during}; see the warnings."


def name_unreliable_runs(runs: Mapping[str, Run]) -> list[str]:
    """Return a sentence that names the runs which are invalid or read from a stale replica; empty if there are none."""
    answers, clauses = {name: run.answer for name, run in runs.items()}, []
    for name, answer in answers.items():
        if answer.problems:
            clauses.append(f"“{name}” is not valid")
        elif any(warning.tag in (STALE_REPLICA_TAG, PAUSED_REPLAY_TAG) for warning in answer.doubts):
            clauses.append(f"“{name}” read from a stale replica")
    return [f"The run {', and the run '.join(clauses)}; see the warnings."] if clauses else []


def describe_setup(cluster: Cluster) -> dict[str, str]:
    """Return the date, the versions, the machine and the servers, by their labels in the table of conditions."""
    now = dt.datetime.now(dt.UTC)
    return {
        "date": f"{now.day} {now:%b %Y, %H:%M} UTC",
        "software": f"labkit {distribution.__version__}, PostgreSQL {cluster.version.partition(' ')[0]}",
        **_describe_machine(cluster.provider),
        "provider": _PROVIDERS.get(cluster.provider, cluster.provider),
        "servers at the start": ", ".join(f"{name} ({role or 'down'})" for name, role in cluster.roles().items()),
    }


def build_conditions(
    cluster: Cluster, parameters: Mapping[str, object], setup: Mapping[str, str] | None = None
) -> CellOutput:
    """Render a table of `setup`, by default the cluster's current one, its limits, and the labelled `parameters`."""
    limits = describe_limits(read_container_limits(cluster), [node.name for node in cluster.nodes])
    keys = {label: make_condition_key(label, value) for label, value in limits.items()}
    facts = dict(setup or describe_setup(cluster)) | limits
    facts |= {label: _format_parameter(value) for label, value in parameters.items()}
    header = tag("tr", tag("th", "condition", style=_LEFT), tag("th", "value", style=_LEFT))
    rows = [
        tag("tr", [tag("td", text, style=_LEFT) for text in (label, value)], data_warning=keys.get(label))
        for label, value in facts.items()
    ]
    text = "\n".join(f"{label}: {value}" for label, value in facts.items())
    return CellOutput({"text/html": str(tag("table", tag("thead", header), tag("tbody", rows))), "text/plain": text})


def _describe_machine(provider: str) -> dict[str, str]:
    """Describe labkit's machine, and Docker's if its size differs, as that of a virtual machine does."""
    host = host_info.describe_host()
    size = _format_size(host.cores, host.memory_bytes)
    facts = {"machine": f"{size}; {host.cpu}; {host.os}", **describe_virtual_machine(host)}
    if provider in CONTAINER_PROVIDERS:
        from labkit.clusters.providers.docker.engine import Engine  # imported late: the package docker is optional

        capacity = Engine().read_capacity()
        if (engine_size := _format_size(capacity.cpus, capacity.memory_bytes)) != size:
            facts["Docker's machine"] = engine_size
    return facts


def _format_size(cores: int, memory_bytes: int) -> str:
    size = format_quantity(cores, "core")
    return f"{size}, {format_gib(memory_bytes)} of memory" if memory_bytes else size


def _format_parameter(value: object) -> str:
    if value is None:
        return "the default of a load test"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{value:,}" if isinstance(value, int | float) else str(value)


def build_warnings(runs: Mapping[str, Run], general: Sequence[str] = ()) -> list[CellOutput]:
    """Render the `general` warnings, and each warning of the runs once, with their names. Empty without warnings.

    The runs of cells that the student has added count too, because a plot or `run.table()` shows no warning.
    """
    known = {run.id for run in runs.values()}
    added = {_name_added_run(run, runs): run for run in kernel_page.list_added_runs() if run.id not in known}
    items = [tag("li", warning) for warning in general]
    items += [_render_warning(warning) for warning in group_warnings(runs)]
    for name, run in added.items():  # A hand-in drops these if the student's own table has them.
        items += [_render_warning(warning, data_added="true") for warning in group_warnings({name: run})]
    return [build_html_output(tag("h2", "Warnings"), tag("ul", items))] if items else []


def _render_warning(warning: SharedWarning, **attributes: str) -> Markup:
    content = [tag("b", f"{warning.runs}:"), " ", render_inline_code(warning.text)]
    return tag("li", content, data_warning=warning.key, data_runs=warning.run_ids, **attributes)


def _name_added_run(run: Run, taken: Mapping[str, Run]) -> str:
    return run.label if run.label and run.label not in taken else f"your load {run.path.name}"
