"""The labs of the last release, as students have saved them. tests/releases keeps no older ones."""

from pathlib import Path

_RELEASES_FOLDER = Path(__file__).parents[1] / "tests" / "releases"


def find_saved_labs() -> dict[int, Path]:
    """Return the last release's notebooks by the lab's number."""
    files = sorted(_RELEASES_FOLDER.glob("*/labs/*.ipynb"))
    return {int(file.name.partition("_")[0]): file for file in files}
