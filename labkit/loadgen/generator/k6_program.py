"""The program k6, if this machine has it. It is installed separately: labkit does not include it."""

from __future__ import annotations

import shutil

from labkit._internal.remedies import advice

GET_IT = advice("install k6 (https://grafana.com/docs/k6/latest/set-up/install-k6) so that it is on PATH")


def found() -> str | None:
    """Its path; None if there is none on PATH."""
    return shutil.which("k6")
