"""Parameters: scalars outside, parsed once into the values that an experiment works with.

Outside they are the same names and scalars in a notebook's parameter cell, as `papermill -p name value`, in a YAML
file, as `labkit run … -p name=value` and in run.json. Inside each is a value of its type, and is not parsed again:
values.py has the types of those that are more than a number or a word.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Iterator, Mapping, Set
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Literal, Self, get_args, get_origin

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    ModelWrapValidatorHandler,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails, PydanticKnownError

from labkit._internal import documents
from labkit._internal.masking import masked
from labkit.errors import BadInput, RunError
from labkit.experiments import cells, from_caller
from labkit.experiments.values import TextForm, joined

_KINDS: dict[Any, str] = {bool: "true or false", int: "a whole number", float: "a number", str: "a text"}
FailIf = Literal["never", "invalid", "disturbed"]
_NAMES_A_RUN = ("run_id", "resume")
_NO_CONDITION = ("cluster", "keep_cluster", "by_hand")
"""They change no figure: a batch may give them to every job."""
Fit = tuple[str, object, str]
"""A parameter, a value for it, and why: `as …`. Without a reason the change is not announced."""

_CHECKED: ContextVar[Parameters | None] = ContextVar("checked", default=None)


def param(default: Any, doc: str, *, low: float | None = None, high: float | None = None) -> Any:
    """A parameter with its default as a scalar, its meaning and its limits; its type says the rest."""
    return Field(default, description=doc, ge=low, le=high)


def like(other: type[Parameters], name: str, default: Any, *, low: float | None = None) -> Any:
    """The parameter of that name in another class, with its meaning and its limits, and a default of its own."""
    field = other.model_fields[name]
    least, most = _bounds(field)
    return param(default, field.description or "", low=least if low is None else low, high=most)


class Parameters(BaseModel):
    """Base of every experiment's parameters; subclasses declare fields with `param`.

    However one is made, names, types, ranges and combinations are checked: BadInput says everything that is wrong.
    """

    # defer_build: every command imports all experiments' parameters, and checks those of one at most.
    model_config = ConfigDict(frozen=True, extra="forbid", validate_default=True, allow_inf_nan=False, defer_build=True)

    # What becomes of a run is no condition of it: `as_dict`, and so run.json, leave it out.
    fail_if: FailIf = Field(
        default="never", description="when the notebook ends with an error; disturbed includes invalid", exclude=True
    )

    @classmethod
    def build(cls, values: Mapping[str, Any]) -> Self:
        """Parse the scalars. Raises BadInput with everything that is wrong."""
        return cls.model_validate({str(name): value for name, value in values.items()})

    @classmethod
    def load(cls, path: Path | None = None, overrides: Mapping[str, Any] | None = None) -> Self:
        """Defaults, then a flat YAML file, then `overrides`; the later wins."""
        values: dict[str, Any] = {}
        if path is not None:
            values |= read_yaml(path)
        return cls.build(values | dict(overrides or {}))

    @classmethod
    def from_notebook(cls, namespace: Mapping[str, Any]) -> Self:
        """The parameters as a notebook's cells have set them; pass `globals()`.

        A misspelt name is an error, in the parameter cell and in the cell that papermill injects. A recorded run
        ignores other parameters: one that papermill sets is then an error, and one that was edited in the parameter
        cell gets a warning.
        """
        if (checked := cls.checked_before()) is not None:
            return checked
        given = cells.read(namespace, [row["name"] for row in cls.table()])
        values = given.values
        from_caller.refuse(values, "a notebook's parameters")
        if values.get("fail_if") not in (None, "never") and "fail_if" in given.injected - given.in_cell:
            raise BadInput("fail_if: this notebook does not have it, and would never fail; take a new copy of it")
        made = cls.model_validate(values, context=given.injected)
        made.warn_of_ignored(values.keys(), given.injected)
        return made

    @classmethod
    def checked_before(cls) -> Self | None:
        """Those of `in_notebooks`, if they are of this class."""
        return checked if isinstance(checked := _CHECKED.get(), cls) else None

    def warn_of_ignored(self, names: Set[str], injected: Set[str]) -> None:
        """If a cell names a recorded run, warn of each of `names` that was edited and differs from that run's."""
        if any(getattr(self, name, "") for name in _NAMES_A_RUN if name not in injected):
            defaults = {(row["name"], row["default"]) for row in self.table()}
            released = cells.RELEASED_DEFAULTS.get(getattr(self, "experiment", ""), {})
            edited = self.as_dict().items() - defaults - released.items()
            for problem in _ignored(self, {name for name, _ in edited} & names):
                cells.warn(problem)

    @contextlib.contextmanager
    def in_notebooks(self) -> Iterator[None]:
        """Within the with-block `from_notebook` gives these in this thread. `fail_if` is left to the caller."""
        token = _CHECKED.set(self.model_copy(update={"fail_if": "never"}))
        try:
            yield
        finally:
            _CHECKED.reset(token)

    def conflicts(self) -> list[str]:
        """Combinations that cannot work, one sentence each; called on values that are in range themselves."""
        return []

    def outlook(self) -> str:
        """What `labkit run` announces in place of the usual duration, where that would mislead; mostly empty."""
        return ""

    def adapted(self) -> list[str]:
        """Where the run deviates from a default, because it does not go with what was given; one line each."""
        return [
            f"{name}: {_written(getattr(self, name))} in place of {_written(default)}, {why}"
            for name, (default, why) in self._gave_way.items()
            if why
        ]

    def fitting(self) -> Iterator[Fit]:
        """For each parameter that does not go with the others, a value that does, and why.

        It replaces only a default, also one that a notebook spells out. It applies at once: later ones see it.
        """
        return iter(())

    def model_post_init(self, _context: object, /) -> None:
        for name, value, why in () if getattr(self, "run_id", "") else self.fitting():
            default = type(self).model_fields[name].default
            if _written(getattr(self, name)) == _written(default) != _written(value):
                vars(self)[name], self._gave_way[name] = value, (default, why)

    @functools.cached_property
    def _gave_way(self) -> dict[str, tuple[object, str]]:
        return {}

    @property
    def gave_way(self) -> Set[str]:
        """The parameters whose defaults did not go with what was given."""
        return self._gave_way.keys()

    def as_dict(self) -> dict[str, Any]:
        """Plain scalars, in declaration order: what run.json keeps."""
        return self.model_dump()

    def replace(self, **changes: Any) -> Self:
        """A validated copy with these changes, in which defaults adapt again.

        If it names a recorded run already, only the changes are checked against that run.
        """
        changes = {name: default for name, (default, _) in self._gave_way.items()} | changes
        unrecorded = {name: value for name, value in vars(self).items() if name in ("fail_if", *from_caller.NAMES)}
        values = self.as_dict() | unrecorded | changes
        if any(getattr(self, name, "") and name not in changes for name in _NAMES_A_RUN):
            return self.model_validate(values, context=frozenset(changes))
        return self.build(values)

    @classmethod
    def choices(cls) -> dict[str, tuple[str, ...]]:
        """The words to choose from, by the names of the parameters that are a choice, or several."""
        return {name: words for name, field in cls.model_fields.items() if (words := _choices(field))}

    @classmethod
    def table(cls) -> list[dict[str, Any]]:
        """One row per parameter: name, default, range, meaning."""
        rows, choices = [], cls.choices()
        for name, field in sorted(cls.model_fields.items(), key=lambda each: each[0] == "fail_if"):
            limits = ", ".join(choices.get(name, ())) or " … ".join(
                "" if bound is None else f"{bound:,.10g}" for bound in _bounds(field)
            )
            rows.append(
                {
                    "name": name,
                    "default": field.default,
                    "range": limits.strip(" …") and limits,
                    "meaning": field.description,
                }
            )
        return rows

    @field_validator("*", mode="before")
    @classmethod
    def _as_written(cls, value: object, info: ValidationInfo) -> object:
        """What papermill, YAML and the command line may write for a scalar, as pydantic reads it."""
        assert info.field_name is not None
        kind = cls.model_fields[info.field_name].annotation
        if kind in _KINDS and not _may_stand_for(kind, value):
            raise PydanticKnownError("string_type")  # `_sentences` says which kind it is not
        if kind is str:
            return str(value)
        if not isinstance(value, str):
            return value
        return _number(value) if kind in (int, float) else value.strip()

    @model_validator(mode="wrap")
    @classmethod
    def _all_at_once(cls, values: Any, made: ModelWrapValidatorHandler[Self], info: ValidationInfo) -> Self:
        """Say what is wrong with single values and what with their combination in one error.

        The context names the values that were asked for, if not all that are given were.
        """
        if isinstance(values, Mapping):  # null in JSON and YAML is the default
            values = {name: each for name, each in values.items() if each is not None or name not in cls.model_fields}
        problems: list[str] = []
        try:
            parameters = made(values)
        except ValidationError as error:
            found = error.errors(include_url=False)
            problems += [said for each in found for said in _sentences(cls.model_fields, each, values)]
            wrong = {each["loc"][0] for each in found}
            # Where a value is wrong, its default stands in for it.
            parameters = made({name: value for name, value in values.items() if name not in wrong})
        asked = parameters.model_fields_set if info.context is None else info.context
        problems += parameters.conflicts() + _ignored(parameters, asked)
        if problems:
            raise BadInput(problems)
        return parameters


def _ignored(p: Parameters, names: Set[str]) -> list[str]:
    """What was given beside a recorded run and is not as that run had it: it would stand beside figures of another."""
    values = p.as_dict()
    by = next((name for name in _NAMES_A_RUN if values.get(name)), None)
    # Where every parameter is given, as by `as_dict`, a default is not asked for.
    whole, fields = names >= values.keys(), type(p).model_fields
    asked = {
        name: value
        for name, value in values.items()
        if name in names - {by, *_NO_CONDITION} and not (whole and value == fields[name].default)
    }
    if by is None or not asked:
        return []
    from labkit.results.store import open_run  # with pyarrow, which takes a tenth of a second to load

    try:
        run = open_run(values[by], getattr(p, "experiment", None))
    except RunError:  # the experiment says what is wrong with it
        return []
    had = {name: run.parameters.get(name, fields[name].default) for name in asked}
    return [
        f"{name}: {value!r} would be ignored: {by} names a run that had {had[name]!r}; leave out {name} or {by}"
        for name, value in asked.items()
        if value != had[name] and run.experiment == getattr(p, "experiment", None)
    ]


def read_yaml(path: Path) -> dict[str, Any]:
    """A flat mapping of parameters. Raises BadInput if the file is missing, broken or nested."""
    content = documents.read_yaml(path)
    if content is None:
        return {}
    if not isinstance(content, dict):
        raise BadInput(f"{path} must hold `name: value` lines, not a {type(content).__name__}")
    from_caller.refuse(content, f"a file ({path})")
    return {str(name): value for name, value in content.items()}


def assignments(pairs: tuple[str, ...] | list[str]) -> dict[str, str]:
    """`name=value` words from the command line. Raises BadInput naming every word without an `=`, and every name that
    is given twice: the last would win without a word, as it does not in YAML."""
    bad = [f"{pair!r} is not of the form name=value" for pair in pairs if "=" not in pair]
    given: dict[str, list[str]] = {}
    for pair in pairs:
        given.setdefault(pair.split("=", 1)[0], []).append(pair)
    bad += [
        f"{name!r} is given {'twice' if len(same) == 2 else f'{len(same)} times'}: {', '.join(same)}"
        for name, same in given.items()
        if len(same) > 1 and all("=" in pair for pair in same)
    ]
    if bad:
        raise BadInput([masked(problem) for problem in bad])
    return dict(pair.split("=", 1) for pair in pairs)


def _written(value: object) -> str:
    return joined(value) if isinstance(value, tuple) else f"{value:g}" if isinstance(value, int | float) else str(value)


def _may_stand_for(kind: Any, value: object) -> bool:
    """A text, or what is itself a truth value or a number: 1 is not true, and bytes are no text."""
    return isinstance(value, str) or (isinstance(value, int | float) and isinstance(value, bool) == (kind is bool))


def _number(text: str) -> int | float | str:
    """1_000, 1e6, 0x10 and 3.0 are whole numbers too; what is no number is for pydantic to refuse."""
    plain = text.replace("_", "")
    try:
        return int(plain, 16 if plain.strip().lower().startswith("0x") else 10)
    except ValueError:
        pass
    try:
        number = float(plain)
    except ValueError:
        return text
    return int(number) if number.is_integer() else number


def _sentences(fields: Mapping[str, FieldInfo], error: ErrorDetails, values: Mapping[str, Any]) -> list[str]:
    """What pydantic found wrong in one place, beginning with the parameter's name."""
    name, *place = map(str, error["loc"])
    if error["type"] == "extra_forbidden":
        return [cells.unknown(name, fields)]
    own = error.get("ctx", {}).get("error")
    if isinstance(own, ValueError):
        return [f"{name}: {problem}" for problem in own.args]
    field, value = (_item(fields[name]), error["input"]) if place else (fields[name], values[name])
    if choices := _choices(fields[name]):
        # papermill's files are read by YAML 1.1, labkit's own are not.
        quote = "; YAML takes on and off for truth values: quote them" if {"on", "off"} & {*choices} else ""
        is_truth = str(value) in ("True", "False")
        return [f"{name}: {value!r} is not among {', '.join(choices)}{quote if is_truth else ''}"]
    if error["type"] in ("greater_than_equal", "less_than_equal"):
        low, high = _bounds(field)
        bounds = f"at least {low:,.10g}" if high is None else f"between {low:,.10g} and {high:,.10g}"
        return [f"{name}: {value} is out of range, it must be {bounds}"]
    if error["type"] == "too_short":
        return [f"{name}: {value!r} names nothing"]
    as_in_spreadsheets = re.fullmatch(r"\d+([,'\s]\d+)+(\.\d+)?", str(value))
    hint = "; write 0.5 with a point, and 1000 without a separator"
    return [f"{name}: {value!r} is not {_KINDS[field.annotation]}{hint if as_in_spreadsheets else ''}"]


def _item(field: FieldInfo) -> FieldInfo:
    """Each of the several values that a parameter has; else the parameter itself."""
    if get_origin(field.annotation) is not tuple:
        return field
    return FieldInfo.from_annotation(get_args(field.annotation)[0])


def _choices(field: FieldInfo) -> tuple[str, ...]:
    """The words that a value may be; none if it is not a choice."""
    item = _item(field)
    if get_origin(item.annotation) is Literal:
        return get_args(item.annotation)
    return next((each.choices for each in item.metadata if isinstance(each, TextForm)), ())


def _bounds(field: FieldInfo) -> tuple[Any, Any]:
    """The lowest and the highest that a value may be, None if there is none."""
    low, high = (
        next((getattr(each, name) for each in field.metadata if hasattr(each, name)), None) for name in ("ge", "le")
    )
    return low, high
