"""The import hook that gives each of labkit's modules and classes its old names.

`import labkit` loads this module, so it reads only the old members. `aliases.py` is imported once an old name is used.
"""

from __future__ import annotations

import functools
import importlib
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

from labkit._internal.listed_members import omit_unlisted

_FUNCTIONS_THAT_WERE_MODULES = ("audit", "compare")
"""Earlier releases offered these modules as attributes of `labkit`, without an import."""


def install(get_public_name: Callable[[str], Any]) -> Callable[[str], Any]:
    """Install the hook. Return the `__getattr__` of the package `labkit`, which extends `get_public_name`."""
    sys.meta_path.insert(0, _Finder)

    def __getattr__(name: str) -> Any:
        value = get_public_name(name)
        if name in _FUNCTIONS_THAT_WERE_MODULES:
            value = vars(sys.modules["labkit"])[name] = _aliases().add_old_module_names(value, f"labkit.{name}")
        return value

    return __getattr__


def read_old_names(*kinds: str) -> Iterator[list[str]]:
    """Yield the kind, the old name and today's name from each line of one of these kinds in `old_names/`."""
    for file in sorted(Path(__file__).with_name("old_names").glob("*.txt")):
        lines = file.read_text(encoding="utf-8").splitlines()
        yield from (line.split(maxsplit=2) for line in lines if line.startswith(kinds))


def warn_renamed(old: str, new: str, level: int = 3) -> None:
    warnings.warn(f"{old} is now {new}", DeprecationWarning, stacklevel=level)


def _aliases() -> Any:
    return importlib.import_module("labkit._compat.aliases")


class _Finder:
    """Finds labkit's modules, both today's and those of earlier releases."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith("labkit.") or name.startswith("labkit._compat."):
            return None
        spec = PathFinder.find_spec(name, path, target)
        # A folder without __init__.py has no loader: it holds only the bytecode of a package that has moved.
        if spec is None or spec.loader is None:
            return _aliases().find_old_module_spec(name) or spec
        if type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(name, spec.loader.path)
        return spec


class _Loader(SourceFileLoader):
    """Executes one of today's modules, and then adds its old names."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        vars(module).setdefault("__getattr__", functools.partial(_resolve_missing_name, module))
        for kind, path, new in _read_old_members().get(module.__name__.removeprefix("labkit."), ()):
            owner = getattr(module, path[0])
            if kind == "member":
                _add_old_member(owner, path[1], new)
            elif kind == "behaviour":
                home, _, name = new.rpartition(".")
                getattr(importlib.import_module(f"labkit._compat.{home}"), name)(owner)
            elif kind == "parameter":
                setattr(module, path[0], _accept_old_argument(owner, path[1], new))
            else:
                setattr(owner, path[1], _accept_old_argument(getattr(owner, path[1]), path[2], new))


def _resolve_missing_name(module: ModuleType, name: str) -> Any:
    # `from package import submodule` calls `__getattr__` before it imports the submodule. Raise AttributeError for a
    # submodule that exists, so that Python goes on to import it.
    folders = vars(module).get("__path__")
    is_private = name.startswith("_") and not name[1:2].isupper()  # a pickle may name a private class
    if is_private or (folders and PathFinder.find_spec(f"{module.__name__}.{name}", folders)):
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
    return _aliases().resolve_old_name(module.__name__, name, level=4)


@functools.cache
def _read_old_members() -> dict[str, list[tuple[str, list[str], str]]]:
    """Map each module to the kind, the path within the module and the new name of its old members and arguments."""
    by_module: dict[str, list[tuple[str, list[str], str]]] = {}
    for kind, old, new in read_old_names("member", "argument", "parameter", "behaviour"):
        module, *path = old.rsplit(".", {"behaviour": 1, "member": 2, "parameter": 2, "argument": 3}[kind])
        by_module.setdefault(module, []).append((kind, path, new))
    return by_module


class OldMember:
    """The name of this member in an earlier release."""

    def __init__(self, cls: type, old: str, new: str) -> None:
        self.path, self.old, self.new = f"{cls.__name__}.{old}", old, new

    def __get__(self, instance: object, owner: type) -> Any:
        if instance is None and not hasattr(owner, self.new):  # only instances have the member
            return self
        if self.new == "computed":
            replacement, compute = importlib.import_module("labkit._compat.computed_members").MEMBERS[self.path]
            warn_renamed(self.path, replacement)
            return compute(instance)
        warn_renamed(f"{owner.__name__}.{self.old}", f"{owner.__name__}.{self.new}")
        return getattr(owner if instance is None else instance, self.new)


def _add_old_member(cls: Any, old: str, new: str) -> None:
    setattr(cls, old, OldMember(cls, old, new))
    cls._UNLISTED = (*vars(cls).get("_UNLISTED", ()), old)
    cls.__dir__ = lambda self: omit_unlisted(type(self), object.__dir__(self))


def _accept_old_argument(function: Callable[..., Any], old: str, new: str) -> Callable[..., Any]:
    @functools.wraps(function)
    def call_with_new_name(*args: Any, **kwargs: Any) -> Any:
        if old in kwargs:
            if new in kwargs:
                raise TypeError(f"{function.__name__}() got both {new} and {old}, which is the same")
            warn_renamed(f"the argument {old} of {function.__qualname__.removesuffix('.__init__')}", new)
            kwargs[new] = kwargs.pop(old)
        return function(*args, **kwargs)

    vars(call_with_new_name)["old_arguments"] = {**getattr(function, "old_arguments", {}), old: new}
    return call_with_new_name
