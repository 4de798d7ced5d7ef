"""The Makefile's repair of a virtual environment whose clone was moved or copied, or may be in iCloud.

The scripts' shebangs, the activation scripts and the editable installation hold absolute paths. Rewriting them needs no
network, and keeps the packages that the user added. The Makefile runs this file by its path, in the clone's folder.
It imports only the standard library, because `import labkit` could load the original's code.

`uv venv --relocatable` cannot replace this file: the commands that pip installs would still run the original's Python,
and uv's `activate` fails in dash, which is /bin/sh on Debian and Ubuntu.
"""

import json
import os
import re
import shlex
import shutil
import stat
import subprocess
import sys
import venv
from collections.abc import Iterator
from pathlib import Path

# #!/clone/.venv/bin/python -E
_SHEBANG = re.compile(r"#!(?P<python>/\S*/bin/python[\d.]*)(?P<options>(?: .*)?)\n")
# #!/bin/sh
# '''exec' '/my clone/.venv/bin/python' "$0" "$@"
# ' '''
_SHELL_SHEBANG = re.compile(
    r"#!/bin/sh\n'''exec' (?P<python>['\"]?/.*/bin/python[\d.]*['\"]?)(?P<options>.*) \"\$0\" \"\$@\"\n' '''\n"
)
# export VIRTUAL_ENV="/clone/.venv", and the same for csh, fish and Nushell
_ACTIVATION_LINE = re.compile(
    r"^(?P<assignment> *(?:(?:export |setenv |set -gx )?VIRTUAL_ENV[= ]|let virtual_env = ))(?P<path>['\"]?/.*)$", re.M
)
_MAX_SHEBANG_BYTES = 127  # Linux before 5.1
_UNPINNED_PACKAGES = {"pip", "setuptools", "labkit", "postgres-labkit"}
_VISIBLE_FOLDER = "venv-labkit"  # also in the Makefile and .gitignore

_Edits = Iterator[tuple[Path, str]]
"""Files, each with its new text."""


def relocate_environment(environment: Path, clone: Path) -> None:
    """Point the environment's stored paths at its own folder and at `clone`. Write nothing if they are correct."""
    edits = [*_edit_shebangs(environment), *_edit_activation(environment), *_edit_editable_paths(environment, clone)]
    for file, text in edits:
        # Replace the file, because it may be a hard link to the original's, or to uv's cache.
        temporary = file.with_name(f".{file.name}.{os.getpid()}")
        temporary.write_bytes(os.fsencode(text))
        shutil.copymode(file, temporary)
        temporary.replace(file)
    if edits:
        print(f"This folder was moved or copied, so the paths in {environment} were updated. All packages are kept.")
        print(f"If a shell has activated the environment, run there: . {shlex.quote(f'{environment}/bin/activate')}")


def rebuild_environment(environment: Path, clone: Path) -> None:
    """Replace the environment by an empty one with this Python, and print the packages that the user had added."""
    pinned = {_normalize_name(line.partition("==")[0]) for line in _read_text(clone / "constraints.txt").splitlines()}
    installed = {_normalize_name(path.name.partition("-")[0]) for path in _find_in_packages(environment, "*.dist-info")}
    print(f"The Python of {environment} is too old or no longer works, so the environment is rebuilt.")
    if added := sorted(installed - pinned - _UNPINNED_PACKAGES):
        print(f"This removes the packages that you added. To restore them, run: pip install {' '.join(added)}")
    venv.create(environment.resolve(), clear=True, symlinks=True, with_pip=True)


def _unhide_environment(environment: Path, clone: Path) -> None:
    """Keep the .pth files of the clone's .venv visible. One of them is labkit's editable installation.

    iCloud sets UF_HIDDEN on everything below a folder whose name begins with a dot, and Python skips hidden .pth files.
    iCloud may set the flag at any time, so on macOS the environment moves before that happens.
    """
    if environment != clone / ".venv":
        return
    if not environment.is_symlink() and (sys.platform == "darwin" or _skips_editable_path(environment, clone)):
        _move_behind_link(environment, clone / _VISIBLE_FOLDER)
    if sys.platform == "darwin":
        for file in _find_in_packages(environment, "*.pth"):
            if (flags := os.lstat(file).st_flags) & stat.UF_HIDDEN:
                os.lchflags(file, flags & ~stat.UF_HIDDEN)


def _skips_editable_path(environment: Path, clone: Path) -> bool:
    """Return whether labkit's .pth file exists, but does not put `clone` on the environment's sys.path."""
    if not _find_in_packages(environment, "*labkit.pth"):
        return False
    program = "import os, sys; sys.exit(sys.argv[1] not in map(os.path.realpath, sys.path))"
    python = environment / "bin" / "python"
    return subprocess.call([python, "-I", "-B", "-c", program, clone], stdin=subprocess.DEVNULL) != 0


def _move_behind_link(environment: Path, destination: Path) -> None:
    """Rename the environment, and leave a relative link, which keeps its stored paths valid and follows the clone."""
    if (destination / ".installed").exists() and not destination.is_symlink():  # the Makefile's stamp
        shutil.rmtree(destination)  # left by `rm -rf .venv`, or by a copy that followed the link
    if os.path.lexists(destination):
        sys.exit(f"labkit needs the name {destination} for its virtual environment. Rename it, and run make again.")
    environment.rename(destination)
    try:
        environment.symlink_to(destination.name)
    except OSError as error:
        destination.rename(environment)
        sys.exit(f"Cannot make {environment} a link to {destination.name}: {error.strerror}.")
    print(f".venv is now a link to {destination.name}, because iCloud can hide the files in .venv from Python.")


def _resolve_environment(path: Path, clone: Path) -> Path:
    """Resolve all links in the environment's path, except labkit's own link .venv."""
    link = clone / ".venv"
    return link if path.resolve() == link.resolve() == clone / _VISIBLE_FOLDER else path.resolve()


def _refuse_shared_environment(environment: Path, clone: Path) -> None:
    """Exit if the environment is outside this clone, and another clone that still exists is installed in it."""
    original = _find_other_clone(environment, clone)
    if original and os.access(original / "pyproject.toml", os.F_OK) and not environment.is_relative_to(clone):
        sys.exit(
            f"{environment} runs the labkit of another clone, {original}. "
            "Give this clone its own environment: set VENV to a new folder, or remove .venv if it is a symbolic link."
        )


def _find_other_clone(environment: Path, clone: Path) -> Path | None:
    """Return the folder that labkit's editable installation points at, unless that is `clone`."""
    for file in _find_in_packages(environment, "*labkit.pth"):
        for folder in map(Path, _read_text(file).splitlines()):
            if folder.is_absolute() and not _is_same_folder(folder, clone):
                return folder
    return None


def _edit_shebangs(environment: Path) -> _Edits:
    for file in filter(_is_script, (environment / "bin").iterdir()):
        text = _read_text(file)
        if match := _SHEBANG.match(text):
            python = Path(match["python"])
        elif match := _SHELL_SHEBANG.match(text):
            python = Path(shlex.split(match["python"])[0])
        else:
            continue
        if _is_former_location(python.parents[1], environment):
            yield file, _format_shebang(environment / "bin" / "python", match["options"]) + text[match.end() :]


def _format_shebang(python: Path, options: str) -> str:
    """Return a script's first lines. Like pip, go through sh if the kernel cannot take the path in a shebang."""
    shebang, quoted = f"#!{python}{options}\n", shlex.quote(str(python))
    if quoted == str(python) and len(os.fsencode(shebang)) <= _MAX_SHEBANG_BYTES:
        return shebang
    return f"#!/bin/sh\n'''exec' {quoted}{options} \"$0\" \"$@\"\n' '''\n"


def _edit_activation(environment: Path) -> _Edits:
    def replace_path(match: re.Match[str]) -> str:
        if _is_former_location(Path(shlex.split(match["path"])[0]), environment):
            return match["assignment"] + shlex.quote(str(environment))
        return match[0]

    for file in environment.glob("bin/activate*"):
        text = _read_text(file)
        if (edited := _ACTIVATION_LINE.sub(replace_path, text)) != text:
            yield file, edited


def _edit_editable_paths(environment: Path, clone: Path) -> _Edits:
    if not (original := _find_other_clone(environment, clone)):
        return
    for file in _find_in_packages(environment, "*labkit-*.dist-info/direct_url.json"):
        yield file, json.dumps(json.loads(_read_text(file)) | {"url": clone.as_uri()})
    for file in _find_in_packages(environment, "*labkit.pth"):
        yield file, _read_text(file).replace(str(original), str(clone))


def _is_former_location(folder: Path, environment: Path) -> bool:
    """Return whether `folder` is gone or is another virtual environment, unlike a system's prefix such as /usr."""
    if not os.access(folder / "bin", os.F_OK):
        return True
    return os.access(folder / "pyvenv.cfg", os.F_OK) and not _is_same_folder(folder, environment)


def _is_same_folder(first: Path, second: Path) -> bool:
    return os.access(first, os.F_OK) and first.samefile(second)


def _is_script(file: Path) -> bool:
    if file.is_symlink() or not file.is_file():
        return False
    with file.open("rb") as stream:
        return stream.read(2) == b"#!"


def _find_in_packages(environment: Path, pattern: str) -> list[Path]:
    return sorted(environment.glob(f"lib/*/site-packages/{pattern}"))


def _normalize_name(package: str) -> str:
    return re.sub(r"[-_.]+", "-", package).lower()


def _read_text(file: Path) -> str:
    return os.fsdecode(file.read_bytes())


if __name__ == "__main__":
    folders = _resolve_environment(Path(sys.argv[-1]), Path.cwd()), Path.cwd()
    _refuse_shared_environment(*folders)
    if "--rebuild" in sys.argv:
        rebuild_environment(*folders)
    elif "--check" not in sys.argv:
        relocate_environment(*folders)
        _unhide_environment(*folders)
