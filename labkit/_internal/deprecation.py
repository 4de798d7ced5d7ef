"""Names that earlier releases had: whoever uses one gets what it is called today, and a DeprecationWarning.

`labkit/_compat/` knows them. It is loaded when one is used, and never by those who use today's names.
"""

from __future__ import annotations

import functools
import importlib
import sys
import types
from collections.abc import Callable
from importlib.machinery import ModuleSpec, PathFinder
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")

_earlier: Callable[[], Any]
"""Returns the module with the aliases. That module depends on all of labkit, so it cannot be imported from here."""


def register(loader: Callable[[], types.ModuleType]) -> None:
    """Set the function that imports the aliases, and start resolving the module names of earlier releases."""
    global _earlier
    _earlier = loader
    sys.meta_path.append(_Modules)


class _Modules:
    """Finds the modules of earlier releases, once all others that find modules have found nothing."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        del path, target
        found: ModuleSpec | None = _earlier().spec(name) if name.startswith("labkit.") else None
        return found


def names(module: str) -> Callable[[str], Any]:
    """Give a module that had more names its `__getattr__`. A type checker does not see it, and tells of such names."""

    def __getattr__(name: str) -> Any:
        folders = vars(sys.modules[module]).get("__path__")
        # `from package import module` asks here before it looks for the file.
        if name.startswith("_") or (folders and PathFinder.find_spec(f"{module}.{name}", folders)):
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return _earlier().attribute(module, name, level=4)

    vars(sys.modules[module])["__getattr__"] = __getattr__
    return __getattr__


class _Function(types.ModuleType):
    """A module that can be called. It stands for the function of its own name in the module `_home`."""

    _home: str

    @property
    def __wrapped__(self) -> Any:  # where `inspect.signature` looks
        return getattr(importlib.import_module(self._home), self.__name__.rpartition(".")[2])

    def __call__(self, /, *args: Any, **named: Any) -> Any:
        return self.__wrapped__(*args, **named)

    def __reduce__(self) -> tuple[Any, ...]:
        return importlib.import_module, (self.__name__,)  # so that a pool of processes can call it

    def __dir__(self) -> list[str]:
        return [name for name in super().__dir__() if name != "__doc__"]  # to look that up loads the function

    __doc__ = property(lambda self: self.__wrapped__.__doc__)


def also_a_function(module: str, home: str) -> None:
    """For a name that was only a module and is now a function too, which is defined in the module `home`.

    Python binds a module to its name in the package when it is first imported, so a plain function would be replaced
    or would hide the module's contents, depending on the order of imports. Type checkers see the function in the stub.
    """
    sys.modules[module].__class__ = _Function
    vars(sys.modules[module])["_home"] = home


class Members:
    """A base for classes whose attributes were renamed: the old names still work."""

    if not TYPE_CHECKING:  # a type checker tells of names that are gone

        def __getattr__(self, name: str) -> Any:
            if name.startswith("_"):
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            return _earlier().member(self, name)


def member(name: str) -> property:
    """One renamed attribute, for where it must be visible on the class."""
    return property(lambda owner: _earlier().member(owner, name))


def arguments(**renamed: str) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """For a function whose arguments had other names: old name -> today's."""

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        @functools.wraps(function)
        def called(*args: P.args, **named: P.kwargs) -> R:
            if renamed.keys().isdisjoint(named):
                return function(*args, **named)
            return function(*args, **_earlier().arguments(function, renamed, named))

        return called

    return decorate
