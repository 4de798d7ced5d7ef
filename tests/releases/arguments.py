"""Function signatures in the notation of offered.json: `name, replicas=, *, provider=`."""

import inspect
from collections.abc import Iterator
from itertools import zip_longest
from typing import Any, NamedTuple

from labkit.kit.parameters.base import Parameters


def is_parameter_class(thing: Any) -> bool:
    return inspect.isclass(thing) and issubclass(thing, Parameters)


def written(thing: Any) -> str:
    """Format a callable's parameters, with `=` after the optional ones. Return an empty string for other objects."""
    if not callable(thing) or is_parameter_class(thing):  # experiment parameters are keyword-only
        return ""
    try:
        every = list(inspect.signature(thing).parameters.values())
    except TypeError, ValueError:
        return ""
    words, by_name = [], False
    for each in every:
        if each.kind is each.KEYWORD_ONLY and not by_name:
            words.append("*")
        by_name = by_name or each.kind in (each.KEYWORD_ONLY, each.VAR_POSITIONAL)
        stars = {each.VAR_POSITIONAL: "*", each.VAR_KEYWORD: "**"}.get(each.kind, "")
        words.append(f"{stars}{each.name}{'' if each.default is each.empty else '='}")
    # Records accept the fields of later versions, but that is not part of the public API.
    return ", ".join(word for word in words if word not in ("self", "**extra_data"))


def lost(before: str, now: str) -> Iterator[str]:
    """Yield each change between two signatures that breaks existing callers."""
    then, today = _read(before), _read(now)
    known = {each.name for each in today}
    # A new `**kwargs` may accept the removed parameters; one that already existed is meant for other names.
    takes_any = "**" in now and "**" not in before
    gone = [each.name for each in then if each.name not in known and not takes_any]
    yield from (f"takes no {name}" for name in gone)
    required = {each.name for each in then if not each.optional}
    yield from (f"must be given {each.name}" for each in today if not each.optional and each.name not in required)
    if not gone:  # a removal shifts all later parameters, so do not report those too
        places = [[each.name for each in every if each.by_place] for every in (then, today)]
        yield from (f"takes {name} at another place" for name, other in zip_longest(*places) if name and name != other)


class _Argument(NamedTuple):
    name: str
    optional: bool
    by_place: bool


def _read(arguments: str) -> list[_Argument]:
    words = arguments.split(", ") if arguments else []
    stars = next((number for number, word in enumerate(words) if word[0] == "*"), len(words))
    return [
        _Argument(word.strip("*="), word[-1] == "=" or word[0] == "*", number < stars)
        for number, word in enumerate(words)
        if word != "*"
    ]
