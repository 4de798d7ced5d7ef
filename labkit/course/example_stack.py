"""The example Compose project that lab 4 measures by default."""

from __future__ import annotations

from pathlib import Path

from labkit._internal import files, paths

_FOLDER = Path("examples", "own_stack")


def example_stack_folder() -> Path:
    """Return the folder of the example Compose project: the copy that `labkit lab` made, or else the original."""
    copy = paths.jupyter_root_folder() / _FOLDER
    return copy if (copy / "compose.yaml").is_file() else paths.project_folder() / _FOLDER


def copy_example_stack(work_folder: Path) -> None:
    """Copy the missing files of the example project into a working folder."""
    original = paths.project_folder() / _FOLDER
    for source in sorted([original, *original.rglob("*")]):
        target = work_folder / _FOLDER / source.relative_to(original)
        if target.exists() or "__pycache__" in source.parts:
            continue
        if source.is_dir():
            target.mkdir(parents=True)
        else:
            files.write_atomically(target, source.read_bytes(), durable=False)
        target.chmod(0o755 if source.is_dir() else 0o644)  # the containers read these files as the user postgres
