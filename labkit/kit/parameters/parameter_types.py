"""Field types for parameters that are given as text, parsed once, and serialized back to the same text.

level: Level                                                      one value of a Literal
fault: Annotated[PrimaryFault, build_choice_conversion(*FAULTS)]  one of the given objects, written as its `str`
mode: Annotated[SyncReplicationSetting, TextConversion(parse)]    the result of a parse function
levels: OneOrMore[Level]                                          a tuple of any of these, separated by commas

Wrap a single non-string type in `Parsed[…]`, so that type checkers allow callers to pass its text.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

from pydantic import AfterValidator, BeforeValidator, Field, GetCoreSchemaHandler, PlainSerializer
from pydantic_core import core_schema

from labkit.errors import BadInput

T = TypeVar("T")

if TYPE_CHECKING:

    class Parsed[T]:
        """Tells type checkers that a field can be set from text but has type T when read.

        Only a descriptor can declare different types for setting and reading. At run time this class is not used.
        """

        def __get__(self, parameters: object, owner: type | None = None) -> T: ...

        def __set__(self, parameters: object, given: T | str | Sequence[str | int]) -> None: ...

else:
    Parsed = Annotated[T, "given as text"]


@dataclass(frozen=True)
class TextConversion:
    """A pydantic annotation that converts a value from and to text.

    `parse` may raise BadInput. `choices` lists all valid texts, if there is a fixed set.
    """

    parse: Callable[[str], Any]
    write: Callable[[Any], str] = str
    choices: tuple[str, ...] = ()

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> core_schema.CoreSchema:
        del source, handler  # `parse` builds the value, so pydantic's own schema is not needed

        def parse_value(value: object) -> Any:
            try:
                return self.parse(value if isinstance(value, str) else self.write(value))
            except BadInput as error:
                raise ValueError(*error.problems) from error

        serializer = core_schema.plain_serializer_function_ser_schema(self.write)
        return core_schema.no_info_plain_validator_function(parse_value, serialization=serializer)


def build_choice_conversion(*values: object) -> TextConversion:
    """Return a `TextConversion` that accepts exactly these values, each written as its `str`."""
    value_by_text = {str(value): value for value in values}

    def parse_choice(text: str) -> object:
        # Accept the older term `master` for `primary`, because the homework report that labkit reproduces uses it.
        word = re.sub(r"\bmaster\b", "primary", text)
        if word not in value_by_text:
            raise BadInput(f"{text!r} is not among {', '.join(value_by_text)}")
        return value_by_text[word]

    return TextConversion(parse_choice, choices=tuple(value_by_text))


class CommaSeparatedTuple(tuple[T, ...]):
    """A tuple whose `str` is its comma-separated text, such as "a,b"."""

    def __str__(self) -> str:
        return ",".join(map(str, self))


def split_list(text: str) -> list[str]:
    """Split a list at commas, or at semicolons as spreadsheets write them."""
    return [item.strip() for item in text.replace(";", ",").split(",") if item.strip()]


def join_list(values: object) -> str:
    """Join a tuple or list with commas. Convert any other value with `str`."""
    return str(CommaSeparatedTuple(values) if isinstance(values, tuple | list) else values)


def _require_distinct[T](values: tuple[T, ...]) -> CommaSeparatedTuple[T]:
    if len(set(values)) < len(values):
        raise ValueError(f"{join_list(values)!r} lists a value twice")
    return CommaSeparatedTuple(values)


ZeroOrMore = Annotated[
    Parsed[tuple[T, ...]],
    BeforeValidator(lambda value: split_list(join_list(value))),
    AfterValidator(_require_distinct),
    PlainSerializer(join_list),
]
"""A comma-separated list of distinct values, which may be empty."""

OneOrMore = Annotated[
    Parsed[tuple[T, ...]],
    BeforeValidator(lambda value: split_list(join_list(value))),
    Field(min_length=1),
    AfterValidator(_require_distinct),
    PlainSerializer(join_list),
]
"""A comma-separated list of distinct values, with at least one."""
