"""What to do where a package that labkit needs is not installed, as after a `git pull` that brought new ones.

Python asks the last of `sys.meta_path` only for what it found nowhere else, so no other import is slower.
"""

from __future__ import annotations

import sys
from types import TracebackType

_IMPORTING = "<frozen importlib._bootstrap>"


class PackageMissing(ModuleNotFoundError):
    """Reported in one line: a traceback to where labkit imports the package would not help."""

    def _render_traceback_(self) -> list[str]:
        """What a notebook shows."""
        return [str(self)]


class _Last:
    """The last finder: it finds no module, and says what helps if the import was labkit's."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> None:
        del path, target
        asking = sys._getframe(1)
        while asking.f_back and asking.f_code.co_filename == _IMPORTING:
            asking = asking.f_back
        if "." in name or str(asking.f_globals.get("__name__")).partition(".")[0] != "labkit":
            return
        if sys.excepthook is sys.__excepthook__:
            sys.excepthook = _end
        raise PackageMissing(f"labkit needs {name}, which is not installed: {_reason(name)}", name=name)


def _reason(package: str) -> str:
    import shlex
    from pathlib import Path

    from labkit._internal import distribution, paths

    if package in sys.stdlib_module_names or (package == "uvloop" and sys.platform == "win32"):
        return "servers and load need Linux or macOS; on this system labkit reads and analyses runs"
    if (installed := distribution.installed()) and installed.name == distribution.SLIM:
        whole = f"its extra `cluster` adds servers for tests, and {distribution.WHOLE} in its place runs experiments"
        return f"{distribution.SLIM} only analyses runs; {whole}. See {paths.docs() / 'installing.md'}"
    home = paths.home()
    if not (home / "pyproject.toml").exists():
        return "installing labkit's wheel again brings all that it needs"
    makes_it = home in Path(sys.prefix).parents
    helps = "make install" if makes_it else shlex.join([sys.executable, "-m", "pip", "install", "-e", str(home)])
    return f"its packages have changed, and `{helps}` brings the new ones"


def _end(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    if not isinstance(error, PackageMissing):
        return sys.__excepthook__(kind, error, trace)
    print(error, file=sys.stderr)
    raise SystemExit(2)  # as wherever labkit cannot run


sys.meta_path.append(_Last)
