"""Helpers to test the saved labs that `generate.saved_labs` finds, and to save those of a new release."""

import re
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any


def read_revision(cells: Iterable[Any]) -> int:
    """Return the revision that a notebook's cells pass to `labkit.start_lab`."""
    (revision,) = re.findall(r"start_lab\(\d, revision=(\d+)\)", "\n".join(cell.source for cell in cells))
    return int(revision)


def copy_labs(checkout: Path, release: Path) -> None:
    """Copy all labs of a checkout into a release's folder."""
    (release / "labs").mkdir(exist_ok=True)
    for lab in checkout.glob("notebooks/labs/*.ipynb"):
        shutil.copyfile(lab, release / "labs" / lab.name)
