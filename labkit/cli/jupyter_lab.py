"""`labkit lab`: start JupyterLab on the user's copies of the notebooks."""

import os
import shlex
import sys
from collections.abc import Iterable
from pathlib import Path

import click

from labkit._internal import files, paths
from labkit._internal.missing_packages import NEEDS_POSIX
from labkit._internal.number_formatting import format_names_or_count
from labkit.cli import section_anchors
from labkit.course import outline
from labkit.errors import BadInput, LabkitError
from labkit.labs import lab_notebooks
from labkit.labs.own_stack.example_stack import copy_example_stack

_FIRST_LAB = f"{paths.LABS}/{lab_notebooks.LABS[0]}"


@click.command("lab", context_settings={"ignore_unknown_options": True})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED, metavar="[DIR] [JUPYTER OPTIONS]")
@click.option("--copy-only", is_flag=True, help="Only copy the notebooks; do not start JupyterLab.")
def lab_command(arguments: tuple[str, ...], copy_only: bool) -> None:
    """Start JupyterLab on lab 1, and print its address. It listens on this machine only.

    DIR is the folder to work in: by default the checkout, or else the current folder. It is created if needed. In it,
    my_notebooks/ holds your copies of the notebooks, docs/ the manual, examples/ the Compose project of lab 4, and
    data/ your runs and the results that the manual quotes. Missing files are copied; existing files are never
    overwritten. To start over with a notebook, delete or rename your copy and run this again. Other users of the
    machine can read neither your notebooks nor the kernels.

    `labkit run` and `labkit report` always use the original notebooks, which are read-only in JupyterLab.

    Other options go to JupyterLab: `labkit lab --port=8890`.
    """
    if not copy_only and not hasattr(os, "geteuid"):
        raise LabkitError(NEEDS_POSIX)
    requested_folder = (
        Path(arguments[0]).expanduser().resolve() if arguments and not arguments[0].startswith("-") else None
    )
    if requested_folder is not None and requested_folder.exists() and not requested_folder.is_dir():
        raise BadInput(f"{requested_folder} is a file; give a folder to work in")
    work_folder = requested_folder or paths.jupyter_root_folder()
    data_before = paths.data_folder()
    copied = populate_work_folder(work_folder)
    notebooks_folder = work_folder / paths.USER_NOTEBOOKS
    click.echo(f"Your notebooks: {notebooks_folder} ({copied} copied now; your changes are kept)")
    click.echo(f"Begin with {_FIRST_LAB}. The lessons begin with {outline.LESSONS[0]}.")
    if outdated := _list_outdated_pages(work_folder / "docs"):
        pages = format_names_or_count(outdated, "page")
        click.echo(f"In {work_folder / 'docs'}, the manual is edited or from another version ({pages}).")
        click.echo("To get the current one, rename that folder and run this command again.")
    if data_before != paths.data_folder() and any((data_before / "runs").glob("*/*/run.json")):
        click.echo(
            f"New runs go to {paths.data_folder()}. For your earlier runs, set "
            f"LABKIT_DATA={shlex.quote(str(data_before))}"
        )
    if copy_only:
        return
    # Set LABKIT_DATA for the kernels. Otherwise an installed labkit would write its data below the current folder,
    # which for a kernel is its notebook's folder.
    os.environ["LABKIT_DATA"] = str(
        work_folder / "data" if requested_folder and "LABKIT_DATA" not in os.environ else paths.data_folder()
    )
    # Extend PATH, so that `labkit` is a command in JupyterLab's terminals and cells.
    os.environ["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)])
    if requested_folder:
        click.echo(f"In another terminal, first: export LABKIT_DATA={shlex.quote(os.environ['LABKIT_DATA'])}")
    options = ["--no-browser", f"--ServerApp.root_dir={work_folder}"]
    if not any(argument.partition("=")[0] == "--ip" for argument in arguments):  # Jupyter rejects a repeated option
        options.insert(0, "--ip=127.0.0.1")
    options.append("--ServerApp.contents_manager_class=labkit.cli.readonly_notebooks.ReadOnlyNotebookContentsManager")
    options.append("--MappingKernelManager.kernel_manager_class=labkit.cli.kernels.PrivateKernel")
    options.append(f"--LabApp.default_url=/lab/tree/{paths.USER_NOTEBOOKS}/{_FIRST_LAB}")
    options.append("--HTMLExporter.filters=clean_html=labkit.cli.html_sanitizer.clean_html")
    # Set the shell of JupyterLab's terminals explicitly. When Jupyter's output is redirected, it starts a login shell
    # by default. A login shell resets PATH, and then cannot find `labkit`.
    options.append(f"--ServerApp.terminado_settings={{'shell_command': [{os.environ.get('SHELL', 'sh')!r}]}}")
    if _is_root():
        # Jupyter needs this flag to run as root. The PostgreSQL servers still run as an unprivileged user.
        options.append("--allow-root")
    options += arguments[1 if requested_folder else 0 :]
    os.execv(sys.executable, [sys.executable, "-P", "-m", "jupyterlab", *options])


def populate_work_folder(work_folder: Path) -> int:
    """Copy the missing notebooks, and the docs, reference results and example that they use, into a working folder.

    Return the number of notebooks copied.
    """
    # If labkit runs as root, the servers run as another user, who must be able to traverse this folder.
    (work_folder / "data").mkdir(mode=0o711 if _is_root() else 0o700, parents=True, exist_ok=True)
    for folder in sorted(paths.docs_folder().glob("**/")):
        _copy_missing_files(folder.iterdir(), work_folder / "docs" / folder.relative_to(paths.docs_folder()))
    _copy_missing_files([paths.project_folder() / "data" / "README.md"], work_folder / "data")
    _copy_missing_files(paths.reference_data_folder().iterdir(), work_folder / "data" / "reference")
    copy_example_stack(work_folder)
    notebooks_folder = work_folder / paths.USER_NOTEBOOKS
    lesson_count = _copy_missing_files(outline.list_lesson_notebooks(), notebooks_folder)
    return lesson_count + _copy_missing_files(lab_notebooks.list_lab_notebooks(), notebooks_folder / paths.LABS)


def _is_root() -> bool:
    return hasattr(os, "geteuid") and os.geteuid() == 0


def _copy_missing_files(originals: Iterable[Path], target: Path) -> int:
    target.mkdir(mode=0o700, exist_ok=True)
    missing = [path for path in originals if path.is_file() and not (target / path.name).exists()]
    for original in missing:
        files.write_atomically(target / original.name, _read_for_copy(original), mode=0o600, durable=False)
    return len(missing)


def _read_for_copy(original: Path) -> bytes:
    content = original.read_bytes()
    if original.suffix == ".md":  # point the docs' links at the user's copies of the notebooks
        page = content.decode().replace("](../notebooks/", f"](../{paths.USER_NOTEBOOKS}/")
        return section_anchors.add_anchors(page).encode()
    return content


def _list_outdated_pages(copies: Path) -> list[str]:
    """Return the names of the manual's pages whose copy differs from the installed page."""
    return [
        page.name
        for page in sorted(paths.docs_folder().glob("*.md"))
        if (copy := copies / page.name).is_file() and copy.read_bytes() not in (page.read_bytes(), _read_for_copy(page))
    ]
