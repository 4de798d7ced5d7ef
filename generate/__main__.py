"""Update the generated files, or check that they are current: `python -m generate [--check]`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import click

from generate import code_regions, declarations, doc_pages, notebooks
from generate.regions import fill_regions
from labkit._internal import paths

PROJECT_ROOT = paths.project_folder()
_PAGES = ("README.md", "CONTRIBUTING.md", "data/*.md", "docs/**/*.md")
"""The pages that are searched for generated regions. Any region may appear on any of them."""


def render_files() -> Iterator[tuple[Path, str]]:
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


def list_preset_symlinks() -> dict[Path, Path | None]:
    """Map each preset symlink in configs/ to its target in an experiment's folder, or to None if it is obsolete."""
    presets = paths.configs_folder() / "experiments"
    targets: dict[Path, Path | None] = {link: None for link in presets.glob("*/*.yaml") if link.is_symlink()}
    for experiment in declarations.load_experiments():
        for kind in ("quick", "sample"):
            for name, file in declarations.find_presets(experiment, kind).items():
                targets[presets / kind / f"{name}.yaml"] = Path(os.path.relpath(file, presets / kind))
    return targets


@click.command()
@click.option("--check", is_flag=True, help="Change nothing; fail if a file is out of date.")
def main(check: bool) -> None:
    """Update the files that are generated from the declarations of experiments, lessons, workloads and balancers."""
    stale = []
    for path, text in render_files():
        if path.read_text(encoding="utf-8") != text:
            stale.append(path)
            if not check:
                path.write_text(text, encoding="utf-8")
    for link, file in list_preset_symlinks().items():
        if not link.is_symlink() or link.readlink() != file:
            stale.append(link)
            if not check:
                link.unlink(missing_ok=True)
                if file:
                    link.symlink_to(file)
    for path in stale:
        click.echo(f"{'out of date' if check else 'written'}: {path.relative_to(PROJECT_ROOT)}")
    if check and stale:
        raise click.ClickException("run `make generated`, and commit what it writes")


if __name__ == "__main__":
    main()
