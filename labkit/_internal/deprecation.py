"""Support for names from earlier releases: each resolves to its current equivalent, with a DeprecationWarning.

The aliases are in `labkit/_compat/`, which is imported only when an old name is used.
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

_load_aliases: Callable[[], Any]
"""Imports and returns the module that maps old names to new ones.

That module depends on all of labkit, so it cannot be imported directly here.
"""


def register_alias_loader(loader: Callable[[], types.ModuleType]) -> None:
    """Make the old module names of earlier releases importable.

    `loader` imports and returns the module that maps old names to new ones.
    """
    global _load_aliases
    _load_aliases = loader
    sys.meta_path.append(_LegacyModuleFinder)


class _LegacyModuleFinder:
    """The import finder for module names of earlier releases. It runs after all other finders have failed."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        del path, target
        spec: ModuleSpec | None = _load_aliases().find_legacy_module_spec(name) if name.startswith("labkit.") else None
        return spec


def support_legacy_names(module: str) -> Callable[[str], Any]:
    """Install a `__getattr__` that resolves a module's former names. Type checkers still flag those names."""

    def __getattr__(name: str) -> Any:
        folders = vars(sys.modules[module]).get("__path__")
        # `from package import submodule` calls `__getattr__` before it imports the submodule. Raise AttributeError for
        # a submodule that exists, so that Python goes on to import it.
        if name.startswith("_") or (folders and PathFinder.find_spec(f"{module}.{name}", folders)):
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return _load_aliases().resolve_legacy_name(module, name, level=4)

    vars(sys.modules[module])["__getattr__"] = __getattr__
    return __getattr__


class _CallableModule(types.ModuleType):
    """A module that can be called like a function. The call goes to the function that has the module's name.

    `_function_module` names the module that defines this function.
    """

    _function_module: str

    @property
    def __wrapped__(self) -> Any:  # `inspect.signature` reads this attribute.
        return getattr(importlib.import_module(self._function_module), self.__name__.rpartition(".")[2])

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self.__wrapped__(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return importlib.import_module, (self.__name__,)  # picklable, so that a process pool can call it

    def __dir__(self) -> list[str]:
        # Hide `__doc__` from tools that read every listed attribute, because reading it triggers an import.
        return [name for name in super().__dir__() if name != "__doc__"]

    __doc__ = property(lambda self: self.__wrapped__.__doc__)


def make_module_callable(module: str, home: str) -> None:
    """Make `module` callable, so that `package.x(...)` calls the function `x` that is defined in the module `home`.

    Use this when a package has both a submodule and a function called `x`. Importing the submodule overwrites
    `package.x`, so the order of imports would decide which of the two the user gets. A callable module serves as both.
    The package's .pyi file declares `x` as a function, for type checkers.
    """
    sys.modules[module].__class__ = _CallableModule
    vars(sys.modules[module])["_function_module"] = home


class LegacyAttributeSupport:
    """A base for classes whose attributes were renamed: the old names still work."""

    if not TYPE_CHECKING:  # so that type checkers flag the old names

        def __getattr__(self, name: str) -> Any:
            if name.startswith("_"):
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            return _load_aliases().resolve_legacy_member(self, name)


def make_legacy_property(name: str) -> property:
    """Return a property that forwards the deprecated attribute `name` to its replacement.

    Use it if the old name must be found on the class itself; `LegacyAttributeSupport` serves only instances.
    """
    return property(lambda owner: _load_aliases().resolve_legacy_member(owner, name))


class _RenamedMember:
    """A descriptor that resolves the old name of a method or property, on the class and on its instances."""

    def __init__(self, old: str, new: str) -> None:
        self._old, self._new = old, new

    def __get__(self, instance: object, owner: type) -> Any:
        _load_aliases().warn_renamed(f"{owner.__name__}.{self._old}", f"{owner.__name__}.{self._new}")
        return getattr(owner if instance is None else instance, self._new)


def accept_legacy_members(**renamed: str) -> Callable[[type[R]], type[R]]:
    """Return a class decorator that keeps old names of methods and properties working, given as `old="new"`."""

    def decorate(cls: type[R]) -> type[R]:
        for old, new in renamed.items():
            setattr(cls, old, _RenamedMember(old, new))
        return cls

    return decorate


def list_legacy_members(cls: type) -> list[str]:
    """Return the old names that `accept_legacy_members` has added to a class and its bases."""
    return [name for base in cls.__mro__ for name, value in vars(base).items() if isinstance(value, _RenamedMember)]


def accept_legacy_arguments(**renamed: str) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator that accepts old names of keyword arguments, given as `old="new"`."""

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        @functools.wraps(function)
        def call_with_renamed_arguments(*args: P.args, **kwargs: P.kwargs) -> R:
            if renamed.keys().isdisjoint(kwargs):
                return function(*args, **kwargs)
            return function(*args, **_load_aliases().rename_legacy_arguments(function, renamed, kwargs))

        return call_with_renamed_arguments

    return decorate
