"""python -m generate [--check]"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import click

from generate import code, declared, lessons, pages
from generate.marks import filled
from labkit._internal import paths

HOME = paths.project_folder()
_PAGES = ("README.md", "CONTRIBUTING.md", "data/*.md", "docs/**/*.md")
"""The pages that are searched for generated regions. Any region may appear on any of them."""


def texts() -> Iterator[tuple[Path, str]]:
    """Each file that has generated parts, and what it must hold."""
    for name in code.FILES:
        yield HOME / name, filled((HOME / name).read_text(encoding="utf-8"), code.TEXTS)
    yield HOME / "labkit" / "__init__.pyi", code.public_names(HOME / "labkit" / "__init__.pyi")
    for page in sorted(page for pattern in _PAGES for page in HOME.glob(pattern)):
        yield page, pages.written(page)
    for lesson in declared.lessons():
        yield paths.notebooks_folder() / lesson, lessons.written(lesson)


def links() -> dict[Path, Path | None]:
    """Where users find the presets, and the file in an experiment's folder that each leads to; None: it is gone."""
    presets = paths.configs_folder() / "experiments"
    found: dict[Path, Path | None] = {link: None for link in presets.glob("*/*.yaml") if link.is_symlink()}
    for experiment in declared.experiments():
        for kind in ("quick", "sample"):
            for name, file in declared.presets(experiment, kind).items():
                found[presets / kind / f"{name}.yaml"] = Path(os.path.relpath(file, presets / kind))
    return found


@click.command()
@click.option("--check", is_flag=True, help="Change nothing; fail if a file is out of date.")
def main(check: bool) -> None:
    """Write what follows from the declarations of experiments, lessons, workloads and balancers."""
    stale = []
    for path, text in texts():
        if path.read_text(encoding="utf-8") != text:
            stale.append(path)
            if not check:
                path.write_text(text, encoding="utf-8")
    for link, file in links().items():
        if not link.is_symlink() or link.readlink() != file:
            stale.append(link)
            if not check:
                link.unlink(missing_ok=True)
                if file:
                    link.symlink_to(file)
    for path in stale:
        click.echo(f"{'out of date' if check else 'written'}: {path.relative_to(HOME)}")
    if check and stale:
        raise click.ClickException("run `make generated`, and commit what it writes")


if __name__ == "__main__":
    main()
