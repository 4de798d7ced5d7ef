"""The lists in `--help`: commands grouped by purpose, experiments, and an experiment's parameters."""

import shlex
from collections.abc import Mapping, Sequence
from typing import Any

import click

COMMAND_GROUPS: Mapping[str, Mapping[str, tuple[str, str]]] = {
    "Get started": {
        "lab": ("jupyter_lab", "Open the labs and lessons in JupyterLab."),
        "playground": ("playground_command", "Crash and fail over three real servers in the browser."),
        "doctor": ("doctor_command", "Check that this machine can run labkit."),
    },
    "Measure, and read the results": {
        "run": ("run_command", "Run an experiment and write its report."),
        "capture": ("capture_command", "Build a workload from a server's real queries."),
        "import": ("import_results", "Analyse results of pgbench, k6 or JMeter."),
        "runs": ("list_runs", "List recorded runs with their results."),
        "report": ("report_commands", "Show the summary of a run and write its report again."),
        "compare": ("report_commands", "Compare runs of one experiment."),
        "audit": ("audit_command", "Check again whether a run lost acknowledged rows."),
        "clean": ("list_runs", "Delete old runs."),
    },
    "Work with a cluster by hand": {
        "up": ("clusters", "Start a primary and its replicas."),
        "status": ("clusters", "Show roles, ports and lag."),
        "psql": ("nodes", "Open psql on a node."),
        "logs": ("nodes", "Show the log of a node."),
        "dataset": ("datasets", "Create or drop the users table."),
        "replicas": ("nodes", "Rebuild, stop or remove replicas."),
        "balancer": ("balancers", "Start a load balancer in front of a cluster."),
        "service": ("service_command", "Serve the users table over HTTP."),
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
        "hand-in": ("hand_in_command", "Write notebooks' results as Markdown, HTML or PDF."),
        "site": ("static_site", "Write lessons, manual and reports as a static site."),
        "export": ("report_commands", "Write a run in a format for other tools."),
    },
}
"""Group heading -> command name -> (module of labkit/cli/ that defines the command, one-line help).

A module is imported only when one of its commands is called, so that no command pays for the imports of the others.
"""


def write_command_list(formatter: click.HelpFormatter) -> None:
    """Write every command under the heading of its group."""
    widest = max(len(name) for group in COMMAND_GROUPS.values() for name in group)
    for heading, group in COMMAND_GROUPS.items():
        with formatter.section(heading):
            formatter.write_dl([(name.ljust(widest), description) for name, (_, description) in group.items()])
    formatter.write_paragraph()
    formatter.write_text("`labkit COMMAND --help` describes a command.")


def write_experiment_help(formatter: click.HelpFormatter, arguments: Sequence[str]) -> None:
    """Write the parameters of the experiment named in `arguments`, or list all experiments if none is named."""
    from labkit.experiments.catalogue import EXPERIMENTS  # imported late, because it loads pydantic

    experiment = next((EXPERIMENTS[word] for word in arguments if word in EXPERIMENTS), None)
    if experiment is None:
        with formatter.section("Experiments"):
            formatter.write_dl([(name, declared.question) for name, declared in EXPERIMENTS.items()])
        formatter.write_paragraph()
        formatter.write_text("`labkit run EXPERIMENT --help` lists an experiment's parameters.")
        return
    with formatter.section(experiment.name):
        formatter.write_text(experiment.question)
        formatter.write_text(f"With the defaults it takes about {experiment.duration}.")
        formatter.write_text("-p quick=true runs the short version; other parameters override it.")
    rows = sorted(experiment.parameters.table(), key=lambda row: row["name"] not in experiment.key_parameters)
    with formatter.section("Parameters and their defaults (set one with -p NAME=VALUE)"):
        formatter.write_dl([_format_parameter_help(row) for row in rows], col_max=26)


def _format_parameter_help(row: Mapping[str, Any]) -> tuple[str, str]:
    default = row["default"]
    literal = str(default).lower() if isinstance(default, bool) else shlex.quote(str(default))
    return f"{row['name']}={literal}", f"{row['meaning']}  [{row['range']}]" if row["range"] else row["meaning"]
