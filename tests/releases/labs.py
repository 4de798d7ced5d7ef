"""The labs of each release, as students have saved them. A file is kept only in the first release that had it."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from packaging.version import Version

FOLDER = Path(__file__).parent


def list_saved_labs(*numbers: int) -> list[Path]:
    """List the released versions of the given labs, or of all labs, oldest first."""
    files = sorted(FOLDER.glob("*/labs/*.ipynb"), key=lambda file: (Version(file.parents[1].name), file.name))
    return [file for file in files if not numbers or get_number(file) in numbers]


def get_number(lab: Path) -> int:
    return int(lab.name.partition("_")[0])


def format_test_id(lab: Path) -> str:
    return f"{lab.parents[1].name}-lab-{get_number(lab)}"


def read_revision(cells: Iterable[Any]) -> int | None:
    """Return the revision that a notebook's cells pass to `labkit.start_lab`, if any."""
    call = re.search(r"start_lab\(\d, revision=(\d+)\)", "\n".join(cell.source for cell in cells))
    return int(call[1]) if call else None


def copy_new_labs(checkout: Path, release: Path) -> None:
    """Copy into a release's folder the labs of a checkout that no recorded release has."""
    recorded = {file.read_bytes() for file in list_saved_labs()}
    for lab in checkout.glob("notebooks/labs/*.ipynb"):
        if lab.read_bytes() not in recorded:
            (release / "labs").mkdir(exist_ok=True)
            shutil.copyfile(lab, release / "labs" / lab.name)
