"""Update the generated files, or check that they are current: `python -m generate [--check]`."""

from collections.abc import Iterator
from pathlib import Path

import click

from generate import code_regions, declarations, doc_pages, notebooks
from generate.recorded_options import render_option_roles
from generate.regions import fill_regions
from generate.released_cells import render_released_cells
from generate.sample_rows import render_sample_rows
from labkit._internal import paths
from labkit.cli.sample_rows import ROWS_FILE
from labkit.labs.provenance.lab_cells import RELEASED_CELLS_FILE
from labkit.results.recorded_options import ROLES_FILE

PROJECT_ROOT = paths.project_folder()
_PAGES = ("README.md", "CONTRIBUTING.md", "data/*.md", "docs/**/*.md")
"""The pages that are searched for generated regions. Any region may appear on any of them."""


def render_files(*, check: bool) -> Iterator[tuple[Path, str]]:
    """Yield each file that has generated regions, with its up-to-date content."""
    for name in code_regions.FILES:
        yield (
            PROJECT_ROOT / name,
            fill_regions((PROJECT_ROOT / name).read_text(encoding="utf-8"), code_regions.RENDERERS),
        )
    yield (
        PROJECT_ROOT / "labkit" / "__init__.pyi",
        code_regions.render_public_stub(PROJECT_ROOT / "labkit" / "__init__.pyi"),
    )
    for page in sorted(page for pattern in _PAGES for page in PROJECT_ROOT.glob(pattern)):
        yield page, doc_pages.render_page(page)
    for lesson in declarations.list_lessons():
        yield paths.notebooks_folder() / lesson, notebooks.render_notebook(lesson)
    yield ROLES_FILE, render_option_roles()
    yield RELEASED_CELLS_FILE, render_released_cells()
    # A check skips the slow analysis: test_every_summary.py analyses each sample anyway, and compares its row.
    yield ROWS_FILE, render_sample_rows(reuse_rows=check)


def list_copies() -> dict[Path, Path | None]:
    """Map each copy of a preset to its original, or to None if the copy is obsolete.

    These are not symlinks, because Git for Windows checks out a symlink as a text file that holds the target's name.
    """
    presets = paths.configs_folder() / "experiments"
    originals: dict[Path, Path | None] = {}
    for kind in ("quick", "sample"):
        originals.update(dict.fromkeys((presets / kind).glob("*.yaml")))
        for experiment in declarations.load_experiments():
            for name, file in declarations.find_presets(experiment, kind).items():
                originals[presets / kind / f"{name}.yaml"] = file
    originals[presets / "quick.yaml"] = originals[presets / "quick" / "read-scaling.yaml"]
    return originals


@click.command()
@click.option("--check", is_flag=True, help="Change nothing; fail if a file is out of date.")
def main(check: bool) -> None:
    """Update the files that are generated from the declarations of experiments, lessons, workloads and balancers."""
    stale = []
    for path, text in render_files(check=check):
        if path.read_text(encoding="utf-8") != text:
            stale.append(path)
            if not check:
                path.write_text(text, encoding="utf-8")
    for copy, original in list_copies().items():
        if original is None:
            raise click.ClickException(f"{copy} has no original: move it into its experiment's folder, or delete it")
        if not copy.exists() or copy.read_bytes() != original.read_bytes():
            stale.append(copy)
            if not check:
                copy.write_bytes(original.read_bytes())
    for path in stale:
        click.echo(f"{'out of date' if check else 'written'}: {path.relative_to(PROJECT_ROOT)}")
    if check and stale:
        raise click.ClickException("run `make generated`, and commit what it writes")


if __name__ == "__main__":
    main()
