"""Resolves the module paths, names and arguments of earlier releases. `_internal/deprecation.py` calls it on demand."""

from __future__ import annotations

import functools
import importlib
import importlib.util
import inspect
import types
import warnings
from collections.abc import Callable, Mapping
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from typing import Any

import labkit
from labkit._compat.legacy_attributes import MEMBERS
from labkit._compat.moved_names import MODULES, NAMES, PUBLIC
from labkit._internal import frozen_time
from labkit._internal.deprecation import make_module_callable


def find_legacy_module_spec(name: str) -> ModuleSpec | None:
    """Return the import spec for a module of an earlier release, or None if no release had that module."""
    is_package = not name.endswith(".__main__")
    return ModuleSpec(name, _Loader(), origin=__name__, is_package=is_package) if _current_modules(name) else None


class _Loader(Loader):
    """Creates an alias module, which looks up each attribute in the module that defines it today."""

    def create_module(self, _: ModuleSpec) -> None:
        return None

    def get_code(self, name: str) -> types.CodeType:
        """Return the code that `python -m` executes for an old path, as in `python -m labkit.lab.service`."""
        return compile(
            f"import runpy; runpy.run_module({_current_modules(name)[0]!r}, run_name='__main__')", name, "exec"
        )

    def exec_module(self, module: types.ModuleType) -> None:
        module.__doc__ = f"Aliases from an earlier release for names in {', '.join(_current_modules(module.__name__))}."
        vars(module).update(
            __getattr__=functools.partial(resolve_legacy_name, module.__name__),
            __dir__=lambda: [] if frozen_time.is_time_frozen() else _list_names(module.__name__),
        )
        # Importing an old module such as `labkit.cluster` replaces today's function `labkit.cluster` with the module.
        # Make the module callable, so that calls to the function still work.
        name = module.__name__.removeprefix("labkit.")
        if name in vars(labkit)["__all__"] and inspect.isfunction(function := getattr(labkit, name)):
            make_module_callable(module.__name__, function.__module__)


@functools.cache
def _current_modules(module: str) -> tuple[str, ...]:
    """Return the modules that now hold the names of an old module.

    If MODULES does not list `package.name`, this looks for `name` in the packages that have replaced `package`.
    """
    if known := MODULES.get(module.removeprefix("labkit.")):
        homes = ((home, f"labkit.{home}") for home in known.split())
        return tuple(real for home, full in homes for real in (_current_modules(full) if home in MODULES else (full,)))
    package, _, name = module.rpartition(".")
    found = (f"{home}.{name}" for home in (_current_modules(package) if package else ()))
    return tuple(home for home in found if importlib.util.find_spec(home) is not None)


def resolve_legacy_name(module: str, name: str, level: int = 3) -> Any:
    """Return an attribute that `module` had in an earlier release, with a warning that gives today's name."""
    if name == "__all__":
        return _list_names(module)
    old = f"{PUBLIC.get(module, module)}.{name}"
    if old.removeprefix("labkit.") in MODULES:
        return importlib.import_module(old)
    home, today = _locate(module, name)
    if home is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    value = getattr(importlib.import_module(home), today)
    if old != (path := f"{PUBLIC.get(home, home)}.{today}"):
        warn_renamed(old, _suggest_replacement(home, today, value) or path, level)
    return value


def _locate(module: str, name: str) -> tuple[str | None, str]:
    """Return the module that now defines an old name (None if there is none), and the name that it has there."""
    homes = _current_modules(module)
    for place in (module, *homes):
        if known := NAMES.get(f"{place}.{name}".removeprefix("labkit.")):
            home, _, today = known.rpartition(".")
            return f"labkit.{home}", today
    if not name.startswith("_"):
        for home in homes:
            there = vars(importlib.import_module(home))
            if name in there or name in there.get("__all__", ()):  # a lazily imported name is only in `__all__`
                return home, name
    return None, name


def _suggest_replacement(home: str, name: str, value: object) -> str:
    """Return the replacement that a deprecation warning suggests, such as `labkit.up`; "" if there is none."""
    if home == "labkit._compat.functions":
        from labkit._compat.functions import INSTEAD  # imported late: it loads pandas and the analysis code

        return INSTEAD.get(name, repr(value))
    return f"labkit.{name}" if name in vars(labkit)["__all__"] and getattr(labkit, name) is value else ""


def _list_names(module: str) -> list[str]:
    """List the public names of an old module, for editors and `import *`."""
    prefix = f"{module}.".removeprefix("labkit.")
    found = {name.removeprefix(prefix) for name in NAMES if name.startswith(prefix)}
    for home in map(importlib.import_module, _current_modules(module)):
        found |= set(getattr(home, "__all__", dir(home)))
    return sorted(name for name in found if not name.startswith("_") and "." not in name)


def resolve_legacy_member(owner: object, name: str) -> Any:
    """Return an attribute that the object's class had in an earlier release, with a warning."""
    for kind in type(owner).__mro__:
        if known := MEMBERS.get(f"{kind.__name__}.{name}"):
            new, getter = known
            warn_renamed(f"{kind.__name__}.{name}", new, level=4)
            return getter(owner)
    raise AttributeError(f"{type(owner).__name__!r} object has no attribute {name!r}")


def rename_legacy_arguments(
    function: Callable[..., Any], renamed: Mapping[str, str], named: Mapping[str, Any]
) -> dict[str, Any]:
    """Translate old keyword arguments to today's names. Raises TypeError if an argument is given under both names."""
    found = dict(named)
    for old, new in renamed.items():
        if old in found:
            if new in found:
                raise TypeError(f"{function.__name__}() got both {new} and {old}, which is the same")
            warn_renamed(f"the argument {old} of {function.__qualname__.removesuffix('.__init__')}", new, level=4)
            found[new] = found.pop(old)
    return found


def warn_renamed(old: str, new: str, level: int = 3) -> None:
    warnings.warn(f"{old} is now {new}", DeprecationWarning, stacklevel=level)
