"""The rows of the sample runs in `labkit runs`. `make generated` computes them, because the analysis takes seconds."""

import hashlib
import json
from pathlib import Path

from labkit.results import layout

ROWS_FILE = Path(__file__).with_suffix(".json")


def compute_row_key(path: Path) -> str:
    """Identify the run in `path` by its id and the digest of its run.json, so that an edited sample has no row."""
    digest = hashlib.sha256((path / layout.RECORD).read_bytes()).hexdigest()
    return f"{path.parent.name}/{path.name} {digest[:16]}"


def find_sample_row(path: Path) -> dict[str, str] | None:
    """Return the generated row of the sample run in `path`, or None if the sample is new, edited or unreadable."""
    try:
        rows: dict[str, dict[str, str]] = json.loads(ROWS_FILE.read_text(encoding="utf-8"))
        return rows.get(compute_row_key(path))
    except OSError:
        return None
