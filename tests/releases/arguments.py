"""Function signatures in the notation of offered.json: `name, replicas=, *, provider=`."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from itertools import zip_longest
from typing import Any, NamedTuple


def written(thing: Any) -> str:
    """Format a callable's parameters, with `=` after the optional ones. Return an empty string for other objects."""
    if not callable(thing) or hasattr(thing, "from_notebook"):  # experiment parameters are keyword-only
        return ""
    try:
        every = list(inspect.signature(thing).parameters.values())
    except (TypeError, ValueError):
        return ""
    others = getattr(thing.__init__ if inspect.isclass(thing) else thing, "old_arguments", {})
    words, by_name = [], False
    for each in every:
        if each.kind is each.KEYWORD_ONLY and not by_name:
            words.append("*")
        by_name = by_name or each.kind in (each.KEYWORD_ONLY, each.VAR_POSITIONAL)
        stars = {each.VAR_POSITIONAL: "*", each.VAR_KEYWORD: "**"}.get(each.kind, "")
        names = "|".join([each.name, *(old for old, new in others.items() if new == each.name)])
        words.append(f"{stars}{names}{'' if each.default is each.empty else '='}")
    # Records accept the fields of later versions, but that is not part of the public API.
    return ", ".join(word for word in words if word not in ("self", "**extra_data"))


def lost(before: str, now: str) -> Iterator[str]:
    """Yield each change between two signatures that breaks existing callers."""
    then, today = _read(before), _read(now)
    known = {name for each in today for name in each.names}
    # A new `**kwargs` may accept the removed parameters; one that already existed is meant for other names.
    takes_any = "**" in now and "**" not in before
    gone = [name for each in then for name in each.names if name not in known and not takes_any]
    yield from (f"takes no {name}" for name in gone)
    for each in today:
        if not each.optional and all(other.optional for other in then if each.names & other.names):
            yield f"must be given {min(each.names)}"
    if not gone:  # a removal shifts all later parameters, so do not report those too
        places = [[each.names for each in every if each.by_place] for every in (then, today)]
        moved = [names for names, others in zip_longest(*places, fillvalue=frozenset()) if names and not names & others]
        yield from (f"takes {min(names)} at another place" for names in moved)


class _Argument(NamedTuple):
    names: frozenset[str]  # `block|prefix`: it has a deprecated name too
    optional: bool
    by_place: bool


def _read(arguments: str) -> list[_Argument]:
    words = arguments.split(", ") if arguments else []
    stars = next((number for number, word in enumerate(words) if word[0] == "*"), len(words))
    return [
        _Argument(frozenset(word.strip("*=").split("|")), word[-1] == "=" or word[0] == "*", number < stars)
        for number, word in enumerate(words)
        if word != "*"
    ]
