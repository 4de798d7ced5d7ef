"""Run the README's two programs, and save their figures in docs/: `python -m benchmarks.readme_figure`."""

import contextlib
import os
import re
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from typing import Any

import click

from labkit._internal import paths
from labkit.labs.own_stack.example_stack import example_stack_folder

IMAGE_NAMES = ("side_by_side", "own_stack")
"""The figure of each program, in the README's order."""
_DPI = 200  # twice the displayed resolution, for high-density screens
_PROJECT = "labkit-readme"


@contextlib.contextmanager
def run_example_stack() -> Iterator[Callable[[], None]]:
    """Start the example stack, and yield a function that moves its reads to the replicas. Remove it afterwards."""

    def compose(*arguments: str, read_from: str = "primary") -> None:
        command = ["docker", "compose", "--progress", "quiet", "--project-name", _PROJECT, *arguments]
        subprocess.run(command, cwd=example_stack_folder(), env=os.environ | {"READ_FROM": read_from}, check=True)

    try:
        compose("up", "--detach", "--wait")
        yield lambda: compose("up", "--detach", "--wait", read_from="replicas")
    finally:
        compose("down", "--volumes")


def save_figure(program: str, name: str, **variables: Any) -> None:
    """Run a program with the given variables, and save its variable `figure` in docs/."""
    variables["__name__"] = "__main__"
    # The program writes a file of its own into the current folder.
    with tempfile.TemporaryDirectory(prefix="labkit-") as folder, contextlib.chdir(folder):
        exec(compile(program, "README.md", "exec"), variables)
    path = paths.docs_folder() / f"{name}.png"
    variables["figure"].savefig(path, dpi=_DPI)
    click.echo(path)


@click.command()
def main() -> None:
    """Run the README's programs, and save their figures in docs/. Needs Docker, port 8080 and a quiet machine."""
    readme = (paths.project_folder() / "README.md").read_text(encoding="utf-8")
    cluster_program, stack_program = re.findall(r"(?ms)^```python\n(.*?)^```$", readme)
    save_figure(cluster_program, IMAGE_NAMES[0])
    with run_example_stack() as move_reads:
        save_figure(stack_program.replace("social-network", _PROJECT), IMAGE_NAMES[1], input=lambda _: move_reads())


if __name__ == "__main__":
    main()
