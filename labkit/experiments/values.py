"""What a parameter that is written as text stands for: read once, and written again as it was. A field's type says it.

`level: Level` is one of the words of a Literal. `fault: Annotated[PrimaryFault, one_of(*FAULTS)]` is one of some
values, each written as its `str`. `mode: Annotated[Replication, TextForm(Replication.parse)]` is whatever `parse`
makes of the text. `levels: Several[Level]` is a tuple of any of these, written with commas.
A single value that is no text stands in `Parsed[…]`, so that type checkers let a caller give its text.

Programs written for labkit 0.1 have the text itself in their hands: each of these values can be used as its text too.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Generic, TypeVar

from pydantic import AfterValidator, BeforeValidator, Field, GetCoreSchemaHandler, PlainSerializer
from pydantic_core import core_schema

from labkit.errors import BadInput

T = TypeVar("T")

if TYPE_CHECKING:

    class Parsed(Generic[T]):
        """A parameter that is given as text and read as a T. Type checkers know that of a descriptor alone."""

        def __get__(self, parameters: object, owner: type | None = None) -> T: ...

        def __set__(self, parameters: object, given: T | str | Sequence[str | int]) -> None: ...

else:
    Parsed = Annotated[T, "given as text"]


@dataclass(frozen=True)
class TextForm:
    """How a value is written as text: `parse` reads it and may raise BadInput. `choices` are all texts there are."""

    parse: Callable[[str], Any]
    write: Callable[[Any], str] = str
    choices: tuple[str, ...] = ()

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> core_schema.CoreSchema:
        del source, handler  # whatever the value is, it is made here

        def read(value: object) -> Any:
            try:
                return self.parse(value if isinstance(value, str) else self.write(value))
            except BadInput as error:
                raise ValueError(*error.problems) from error

        writing = core_schema.plain_serializer_function_ser_schema(self.write)
        return core_schema.no_info_plain_validator_function(read, serialization=writing)


def one_of(*values: object) -> TextForm:
    """One of these, by its `str`."""
    known = {str(value): value for value in values}

    def parse(text: str) -> object:
        # The original report calls the primary `master`.
        word = re.sub(r"\bmaster\b", "primary", text)
        if word not in known:
            raise BadInput(f"{text!r} is not among {', '.join(known)}")
        return known[word]

    return TextForm(parse, choices=tuple(known))


class Values(tuple[T, ...]):
    """Several values: they equal their text, `a,b`, and have its methods."""

    def __str__(self) -> str:
        return ",".join(map(str, self))

    def __eq__(self, other: object) -> bool:
        return str(self) == other if isinstance(other, str) else super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = tuple.__hash__

    def __add__(self, other: Any) -> Any:
        return str(self) + other if isinstance(other, str) else super().__add__(other)

    def __radd__(self, other: str) -> str:
        return other + str(self)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(str, name):
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}", name=name, obj=self)
        return getattr(str(self), name)


def items(text: str) -> list[str]:
    """The parts of a text with commas, or with semicolons, as spreadsheets write them."""
    return [item.strip() for item in text.replace(";", ",").split(",") if item.strip()]


def joined(values: object) -> str:
    """Values in one text, with commas."""
    return str(Values(values) if isinstance(values, tuple | list) else values)


def _distinct(values: tuple[T, ...]) -> Values[T]:
    if len(set(values)) < len(values):
        raise ValueError(f"{joined(values)!r} names one thing twice")
    return Values(values)


AnyNumber = Annotated[
    Parsed[tuple[T, ...]],
    BeforeValidator(lambda value: items(joined(value))),
    AfterValidator(_distinct),
    PlainSerializer(joined),
]
"""Values, maybe none, and none twice."""

Several = Annotated[
    Parsed[tuple[T, ...]],
    BeforeValidator(lambda value: items(joined(value))),
    Field(min_length=1),
    AfterValidator(_distinct),
    PlainSerializer(joined),
]
"""At least one value, and none twice."""
