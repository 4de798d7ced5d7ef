"""The Python interface: function signatures, class members, and the names that notebooks import."""

import annotationlib
import ast
import contextlib
import functools
import importlib
import inspect
import re
import textwrap
from collections.abc import Iterator
from typing import Any

from releases import arguments, shown

import labkit
from labkit import errors
from labkit.kit.parameters.base import Parameters

_DOCUMENTED = (property, classmethod, staticmethod)
_NAMED_IN_STRINGS = {"labkit.cli.kernels.PrivateKernel", "labkit.loadgen.service.__main__"}
"""Named by the manual or the compose file in a string, where `shown.names()` does not look."""


def names() -> list[str]:
    """Return the public names, their documented members, and every name that the manual or a notebook uses."""
    public = {f"labkit.{name}" for name in labkit.__all__}
    members = {f"{name}.{member}" for name in public for member in _members(found(name))}
    exceptions = {f"labkit.errors.{name}" for name, value in vars(errors).items() if _is_exception(value)}
    return sorted(public | members | exceptions | _NAMED_IN_STRINGS | shown.names())


def _is_exception(value: object) -> bool:
    return inspect.isclass(value) and issubclass(value, errors.LabkitError)


def look(name: str) -> str | None:
    """Return the formatted parameters of the object with this name, or None if it does not exist."""
    with contextlib.suppress(ImportError, AttributeError):
        return arguments.written(found(name))
    with contextlib.suppress(ImportError, AttributeError):
        owner, _, attribute = name.rpartition(".")
        if attribute in _of_instances(found(owner)):
            return ""
    return None


def found(name: str) -> Any:
    first, *others = name.split(".")
    thing, path = importlib.import_module(first), first
    for part in others:
        path += f".{part}"
        thing = getattr(thing, part) if hasattr(thing, part) else importlib.import_module(path)
    return thing


def _members(thing: Any) -> Iterator[str]:
    if inspect.ismodule(thing):
        for name, value in vars(thing).items():
            is_own = inspect.isfunction(value) and value.__module__ == thing.__name__ and not name.startswith("_")
            if is_own or name in getattr(thing, "__all__", ()):
                yield name
    if not inspect.isclass(thing):
        return
    told = set(re.findall(r"\w+", thing.__doc__ or "")) | shown.attributes()
    for owner in _own(thing):
        # Users do not see the docstrings of private base classes, except the one that defines `build`.
        documents = owner is thing or owner is Parameters
        for name, value in vars(owner).items():
            by_itself = documents and (inspect.isfunction(value) or isinstance(value, _DOCUMENTED)) and value.__doc__
            if not name.startswith(("_", "model_")) and (by_itself or name in told):
                yield name
    if not arguments.is_parameter_class(thing):  # experiment parameters are listed in fields.py
        yield from _of_instances(thing) & (told | {*re.findall(r"\w+", arguments.written(thing))})


def _own(kind: type) -> list[type]:
    return [each for each in kind.__mro__ if each.__module__.startswith("labkit")]


@functools.cache
def _of_instances(kind: Any) -> set[str]:
    """List the instance attributes of a class: its fields, and those that `__init__` sets."""
    found: set[str] = set()
    for owner in _own(kind) if inspect.isclass(kind) else []:
        found |= {
            name
            for name in annotationlib.get_annotations(owner, format=annotationlib.Format.STRING)
            if not name.startswith("_")
        }
        if "__init__" in vars(owner) and not hasattr(owner, "__dataclass_fields__"):
            code = ast.parse(textwrap.dedent(inspect.getsource(owner.__init__)))
            found |= {
                node.attr
                for node in ast.walk(code)
                if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and not node.attr.startswith("_")
            }
    return found
