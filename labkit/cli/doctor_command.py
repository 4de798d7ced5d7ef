"""`labkit doctor`: prints the results of the checks in doctor.py."""

import click

from labkit.cli import doctor, error_text
from labkit.cli.options import as_json_option, print_result


@click.command("doctor")
@as_json_option
def doctor_command(as_json: bool) -> None:
    """Check whether this machine can run labkit, and show how to install anything that is missing."""
    checks = doctor.run_checks()
    rows, lines = [], []
    for check in checks:
        hint = error_text.format_remedies(check.remedies)
        rows.append({"name": check.name, "status": check.status, "found": check.found, "remedy": hint})
        lines += [f"{check.status:<5} {check.name:<16} {check.found}", *([f"{'':<22} -> {hint}"] if hint else [])]
    print_result(as_json, rows, *lines)
    if any(check.status == "fail" for check in checks):
        raise SystemExit(2)
