"""Run the README's Python example, and save its figure in docs/: `python -m benchmarks.readme_figure`."""

from __future__ import annotations

import contextlib
import re
import tempfile
from typing import Any

import click

from labkit._internal import paths

IMAGE_NAME = "side_by_side"
_DPI = 200  # twice the displayed resolution, for high-density screens


@click.command()
def main() -> None:
    """Run the README's Python example, and save its figure in docs/. The example measures, so use a quiet machine."""
    readme = (paths.project_folder() / "README.md").read_text(encoding="utf-8")
    (example,) = re.findall(r"(?ms)^```python\n(.*?)^```$", readme)
    variables: dict[str, Any] = {"__name__": "__main__"}
    # The example writes a file of its own into the current folder.
    with tempfile.TemporaryDirectory(prefix="labkit-") as folder, contextlib.chdir(folder):
        exec(compile(example, "README.md", "exec"), variables)
    path = paths.docs_folder() / f"{IMAGE_NAME}.png"
    variables["figure"].savefig(path, dpi=_DPI)
    click.echo(path)


if __name__ == "__main__":
    main()
