"""What earlier releases had under other names. `labkit/_internal/deprecation.py` asks, when somebody uses one of them."""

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
from labkit._compat.members import MEMBERS
from labkit._compat.places import MODULES, NAMES, PUBLIC
from labkit._internal import frozen_time
from labkit._internal.deprecation import also_a_function


def spec(name: str) -> ModuleSpec | None:
    """How to load a module that an earlier release had; None if it had none of that name."""
    is_package = not name.endswith(".__main__")
    return ModuleSpec(name, _Loader(), origin=__name__, is_package=is_package) if _homes(name) else None


class _Loader(Loader):
    """Makes a module without a file, which looks its names up where they are today."""

    def create_module(self, _: ModuleSpec) -> None:
        return None

    def get_code(self, name: str) -> types.CodeType:
        """Return the code that `python -m` executes for an old path, as in `python -m labkit.lab.service`."""
        return compile(f"import runpy; runpy.run_module({_homes(name)[0]!r}, run_name='__main__')", name, "exec")

    def exec_module(self, module: types.ModuleType) -> None:
        module.__doc__ = f"The names of {', '.join(_homes(module.__name__))}, as an earlier release had them."
        vars(module).update(
            __getattr__=functools.partial(attribute, module.__name__),
            __dir__=lambda: [] if frozen_time.is_frozen() else _listed(module.__name__),
        )
        # Python is about to bind the module to its name, which today may be that of a function: `labkit.cluster`.
        name = module.__name__.removeprefix("labkit.")
        if name in vars(labkit)["__all__"] and inspect.isfunction(function := getattr(labkit, name)):
            also_a_function(module.__name__, function.__module__)


@functools.cache
def _homes(module: str) -> tuple[str, ...]:
    """The modules in which the names of an earlier one are today. What a package held is in the package of today."""
    if known := MODULES.get(module.removeprefix("labkit.")):
        homes = ((home, f"labkit.{home}") for home in known.split())
        return tuple(real for home, full in homes for real in (_homes(full) if home in MODULES else (full,)))
    package, _, name = module.rpartition(".")
    found = (f"{home}.{name}" for home in (_homes(package) if package else ()))
    return tuple(home for home in found if importlib.util.find_spec(home) is not None)


def attribute(module: str, name: str, level: int = 3) -> Any:
    """A name of a module that it had in an earlier release, with a warning that says what it is called today."""
    if name == "__all__":
        return _listed(module)
    old = f"{PUBLIC.get(module, module)}.{name}"
    if old.removeprefix("labkit.") in MODULES:
        return importlib.import_module(old)
    home, today = _found(module, name)
    if home is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    value = getattr(importlib.import_module(home), today)
    if old != (path := f"{PUBLIC.get(home, home)}.{today}"):
        _warn(old, _said(home, today, value) or path, level)
    return value


def _found(module: str, name: str) -> tuple[str | None, str]:
    """The module in which a name is today, None if in none, and what it is called there."""
    homes = _homes(module)
    for place in (module, *homes):
        if known := NAMES.get(f"{place}.{name}".removeprefix("labkit.")):
            home, _, today = known.rpartition(".")
            return f"labkit.{home}", today
    if not name.startswith("_"):
        for home in homes:
            there = vars(importlib.import_module(home))
            if name in there or name in there.get("__all__", ()):  # some are loaded on first use
                return home, name
    return None, name


def _said(home: str, name: str, value: object) -> str:
    """How the front door says a name, or what is written instead of one that is gone; empty if neither is known."""
    if home == "labkit._compat.functions":
        from labkit._compat.functions import INSTEAD  # loads all that reads runs

        return INSTEAD.get(name, repr(value))
    return f"labkit.{name}" if name in vars(labkit)["__all__"] and getattr(labkit, name) is value else ""


def _listed(module: str) -> list[str]:
    """The names of a module, for editors and `import *`."""
    prefix = f"{module}.".removeprefix("labkit.")
    found = {name.removeprefix(prefix) for name in NAMES if name.startswith(prefix)}
    for home in map(importlib.import_module, _homes(module)):
        found |= set(getattr(home, "__all__", dir(home)))
    return sorted(name for name in found if not name.startswith("_") and "." not in name)


def member(owner: object, name: str) -> Any:
    """An attribute that an object had in an earlier release."""
    for kind in type(owner).__mro__:
        if known := MEMBERS.get(f"{kind.__name__}.{name}"):
            new, made = known
            _warn(f"{kind.__name__}.{name}", new, level=4)
            return made(owner)
    raise AttributeError(f"{type(owner).__name__!r} object has no attribute {name!r}")


def arguments(function: Callable[..., Any], renamed: Mapping[str, str], named: Mapping[str, Any]) -> dict[str, Any]:
    """Named arguments by the names that they have today. Raises TypeError for one that is given twice."""
    found = dict(named)
    for old, new in renamed.items():
        if old in found:
            if new in found:
                raise TypeError(f"{function.__name__}() got both {new} and {old}, which is the same")
            _warn(f"the argument {old} of {function.__qualname__.removesuffix('.__init__')}", new, level=4)
            found[new] = found.pop(old)
    return found


def _warn(old: str, new: str, level: int = 3) -> None:
    warnings.warn(f"{old} is now {new}", DeprecationWarning, stacklevel=level)
