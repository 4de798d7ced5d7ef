"""The lists in the help: commands by what they are for, experiments, and the parameters of one."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from typing import Any

import click

GROUPS: Mapping[str, Mapping[str, tuple[str, str]]] = {
    "Get started": {
        "playground": ("playgrounds", "Break three real servers in the browser."),
        "doctor": ("clusters", "Check that this machine can run the lab."),
        "lab": ("lab", "Open the lessons in JupyterLab."),
    },
    "Measure, and read the results": {
        "run": ("running", "Run an experiment and write its report."),
        "capture": ("captures", "Make a workload of what a server really runs."),
        "import": ("imports", "Judge what pgbench, k6 or JMeter measured."),
        "runs": ("listing", "List recorded runs with their answers."),
        "report": ("runs", "Show the answer of a run and write its report again."),
        "compare": ("runs", "Compare runs of one experiment."),
        "audit": ("audits", "Check again whether a run lost confirmed rows."),
        "clean": ("listing", "Delete old runs."),
    },
    "Work with a cluster by hand": {
        "up": ("clusters", "Start a primary and its replicas."),
        "status": ("clusters", "Show roles, ports and lag."),
        "psql": ("nodes", "Open psql on a node."),
        "logs": ("nodes", "Show the log of a node."),
        "dataset": ("datasets", "Create or drop the users table."),
        "replicas": ("nodes", "Rebuild, stop or remove replicas."),
        "balancer": ("balancers", "Start a load balancer in front of a cluster."),
        "service": ("services", "Serve the users table over HTTP."),
        "down": ("clusters", "Stop a cluster."),
    },
    "Change the primary": {
        "failover": ("failovers", "Promote a replica after the primary has failed."),
        "switchover": ("failovers", "Have the manager move the primary to another node."),
        "rejoin": ("failovers", "Make an old primary a replica."),
    },
    "Practise": {
        "exercise": ("exercises", "List the exercises, or begin one."),
        "check": ("exercises", "Check your solution of an exercise."),
    },
    "Share results": {
        "site": ("sites", "Write lessons, manual and reports as a static site."),
        "export": ("runs", "Write a run in a format for other tools."),
    },
}
"""Every command: the module of labkit/cli/ that defines it, and what it does.

A module is imported when one of its commands is called, so that none waits for the imports of the others.
"""


def commands(formatter: click.HelpFormatter) -> None:
    """Write every command under the heading of its group."""
    widest = max(len(name) for group in GROUPS.values() for name in group)
    for heading, group in GROUPS.items():
        with formatter.section(heading):
            formatter.write_dl([(name.ljust(widest), does) for name, (_, does) in group.items()])
    formatter.write_paragraph()
    formatter.write_text("Try `labkit run failover` first. `labkit COMMAND --help` says more about a command.")


def experiments(formatter: click.HelpFormatter, words: Sequence[str]) -> None:
    """Write the parameters of the experiment that is among the words; without one, the list of experiments."""
    from labkit.experiments.catalogue import EXPERIMENTS  # with pandas

    kind = next((EXPERIMENTS[word] for word in words if word in EXPERIMENTS), None)
    if kind is None:
        with formatter.section("Experiments"):
            formatter.write_dl([(name, each.question) for name, each in EXPERIMENTS.items()])
        formatter.write_paragraph()
        formatter.write_text("`labkit run EXPERIMENT --help` lists the parameters of one.")
        return
    with formatter.section(kind.name):
        formatter.write_text(kind.question)
        formatter.write_text(f"With the defaults it takes about {kind.duration}.")
        formatter.write_text("-p quick=true runs the short version; what you set besides wins.")
    rows = sorted(kind.parameters.table(), key=lambda row: row["name"] not in kind.key_parameters)
    with formatter.section("Parameters and their defaults (set one with -p NAME=VALUE)"):
        formatter.write_dl([_parameter(row) for row in rows], col_max=26)


def _parameter(row: Mapping[str, Any]) -> tuple[str, str]:
    default = row["default"]
    written = str(default).lower() if isinstance(default, bool) else shlex.quote(str(default))
    return f"{row['name']}={written}", f"{row['meaning']}  [{row['range']}]" if row["range"] else row["meaning"]
