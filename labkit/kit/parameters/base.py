"""The base class of the parameters of load tests and experiments, which parses and validates scalar values.

A parameter has the same name and scalar value in a notebook's parameter cell, in `papermill -p name value`, in a YAML
file, in `labkit run … -p name=value` and in run.json. It is parsed once into its field's type. parameter_types.py has
the types for values that are more than a number or a word.
"""

import functools
import itertools
import re
from collections.abc import Iterator, Mapping, Set
from pathlib import Path
from typing import Any, ClassVar, Literal, Self, Unpack, cast, get_args, get_origin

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

from labkit._internal import input_files, notebook_context
from labkit._internal.names import FailIf
from labkit._internal.numpy_values import unwrap_numpy
from labkit._internal.secret_masking import mask_secrets
from labkit.errors import BadInput, RunError
from labkit.kit.parameters import notebook_parameters, sensitive_parameters
from labkit.kit.parameters.parameter_types import TextConversion, join_list
from labkit.results.recorded_options import OptionRole, read_options

_TYPE_NAMES: dict[Any, str] = {bool: "true or false", int: "a whole number", float: "a number", str: "a string"}
AUTO = "auto"
_RUN_REFERENCES = ("run_id", "resume")
_NEUTRAL_PARAMETERS = ("cluster", "keep_cluster", "by_hand")
"""Parameters that do not affect the results. They may differ from those of the recorded run that `run_id` names."""
DefaultAdjustment = tuple[str, object, str]
"""A change to a default: (parameter name, new value, reason), such as ("vus", 0, "because a rate is set").

The user is notified of the change, unless the reason is empty.
"""


def param(
    default: Any, doc: str, *, low: float | None = None, high: float | None = None, **role: Unpack[OptionRole]
) -> Any:
    """Declare a parameter field with its scalar default, its description, its limits and its role in stored runs."""
    return Field(default, description=doc, ge=low, le=high, json_schema_extra=cast("dict[str, Any]", role))


def get_option_role(field: FieldInfo) -> OptionRole:
    """Return the role that `param` was given for a field."""
    return cast("OptionRole", field.json_schema_extra or {})


def param_with_new_default(other: type[Parameters], name: str, default: Any, *, low: float | None = None) -> Any:
    """Declare a parameter with the description, limits and role of `other`'s parameter `name`, but a new default."""
    field = other.model_fields[name]
    minimum, maximum = _get_field_bounds(field)
    role = get_option_role(field)
    return param(default, field.description or "", low=minimum if low is None else low, high=maximum, **role)


class Parameters(BaseModel):
    """Base of every experiment's parameters; subclasses declare fields with `param`.

    Every way of creating an instance validates names, types, ranges and combinations, and raises BadInput listing every
    problem.
    """

    # defer_build saves time: every command imports all parameter classes, but validates at most one.
    model_config = ConfigDict(frozen=True, extra="forbid", validate_default=True, allow_inf_nan=False, defer_build=True)

    listed_together: ClassVar[tuple[str, ...]] = ()
    """Parameters to list in this order, where the earliest of them would be. By default, inherited ones come first."""
    accepts_auto: ClassVar[tuple[str, ...]] = ()
    """Numeric parameters that also accept "auto", which `choose_automatic_value` replaces by a number."""

    # `fail_if` is excluded from `as_dict` and run.json, because it does not affect the measurement.
    fail_if: FailIf = Field(
        default="never",
        description="which runs fail the job (under papermill, the default is invalid); disturbed includes invalid",
        exclude=True,
    )

    @classmethod
    def __pydantic_init_subclass__(cls, **kwargs: Any) -> None:
        super().__pydantic_init_subclass__(**kwargs)
        fields = cls.model_fields
        before = list(itertools.takewhile(lambda name: name not in cls.listed_together, fields))
        for name in dict.fromkeys([*before, *cls.listed_together, *fields]):
            if name in fields:  # a subclass may have removed it
                fields[name] = fields.pop(name)

    @classmethod
    def build(cls, values: Mapping[str, Any]) -> Self:
        """Parse and validate scalar values. Raises BadInput listing every problem."""
        return cls.model_validate({str(name): value for name, value in values.items()})

    @classmethod
    def load(cls, path: Path | None = None, overrides: Mapping[str, Any] | None = None) -> Self:
        """Build parameters from the defaults, a flat YAML file and `overrides`. Later sources take precedence."""
        values: dict[str, Any] = {}
        if path is not None:
            values |= read_yaml(path)
        return cls.build(values | dict(overrides or {}))

    def warn_about_ignored_edits(self, names: Set[str], injected: Set[str]) -> None:
        """If the notebook reads a recorded run, warn that the values edited in its parameter cell have no effect.

        `names` are the parameters that the notebook sets, and `injected` those that papermill set.
        """
        if any(getattr(self, name, "") for name in _RUN_REFERENCES if name not in injected):
            defaults = {(row["name"], row["default"]) for row in self.table()}
            edited = self.as_dict().items() - defaults
            for problem in _find_ignored_value_problems(self, {name for name, _ in edited} & names):
                notebook_parameters.print_warning(problem)

    def choose_fail_if(self) -> FailIf:
        """Return `fail_if` for a notebook. Unless it was given, a batch job, as of papermill, gets "invalid"."""
        is_batch_job = notebook_context.is_unattended_notebook() and not notebook_context.is_executing_report()
        if is_batch_job and "fail_if" not in self.model_fields_set:
            return "invalid"
        return self.fail_if

    def find_conflicts(self) -> list[str]:
        """Return one sentence per invalid combination of values. Each value has already been validated on its own."""
        return []

    def describe_expected_duration(self) -> str:
        """Return the notice about this run's duration that `labkit run` prints, or "" to print the standard notice."""
        return ""

    def list_adjustment_notices(self) -> list[str]:
        """Return one notice per default that was overridden because it conflicts with a given value."""
        return [
            f"{name}: {_format_value(getattr(self, name))} in place of {_format_value(default)}, {why}"
            for name, (default, why) in self._overridden_defaults.items()
            if why
        ]

    def adjust_defaults(self) -> Iterator[DefaultAdjustment]:
        """Yield (name, new value, reason) for each parameter whose default conflicts with the other parameters.

        For example, setting `rate` changes `vus` to 0. Only a parameter that equals its default is changed. That
        includes one that a notebook explicitly set to the default value. Each change takes effect at once, so the code
        after a `yield` sees the new value.
        """
        return iter(())

    def choose_automatic_value(self, name: str) -> int:
        """Return the number for a parameter of `accepts_auto` that is "auto". The parameter still has its default."""
        raise NotImplementedError(name)

    def is_automatic(self, name: str) -> bool:
        """Return whether a parameter was given as "auto"."""
        return self._overridden_defaults.get(name) == (AUTO, "")

    def _replace_auto(self, names: Set[str]) -> None:
        """Set the parameters that were given as "auto". Like an overridden default, `replace` chooses them again."""
        for name in () if getattr(self, "run_id", "") else names:
            vars(self)[name], self._overridden_defaults[name] = self.choose_automatic_value(name), (AUTO, "")

    def model_post_init(self, _context: object, /) -> None:
        for name, value, why in () if getattr(self, "run_id", "") else self.adjust_defaults():
            default = type(self).model_fields[name].default
            if _format_value(getattr(self, name)) == _format_value(default) != _format_value(value):
                vars(self)[name], self._overridden_defaults[name] = value, (default, why)

    @functools.cached_property
    def _overridden_defaults(self) -> dict[str, tuple[object, str]]:
        return {}

    @property
    def overridden_defaults(self) -> Set[str]:
        """The parameters whose defaults were overridden because they conflict with a given value."""
        return self._overridden_defaults.keys()

    def as_dict(self) -> dict[str, Any]:
        """Return the values as plain scalars in declaration order, as run.json stores them."""
        return self.model_dump()

    def replace(self, **changes: Any) -> Self:
        """Return a validated copy with these changes.

        Values that `adjust_defaults` chose are computed again from the new values. If `run_id` or `resume` already
        names a recorded run, the changed values must match that run's parameters; the other values are not compared.
        """
        changes = {name: default for name, (default, _) in self._overridden_defaults.items()} | changes
        unrecorded = {
            name: value
            for name, value in vars(self).items()
            if name in ("fail_if", *sensitive_parameters.CALLER_ONLY_PARAMETERS)
        }
        values = self.as_dict() | unrecorded | changes
        if any(getattr(self, name, "") and name not in changes for name in _RUN_REFERENCES):
            return self.model_validate(values, context=frozenset(changes))
        return self.build(values)

    @classmethod
    def choices(cls) -> dict[str, tuple[str, ...]]:
        """Return the allowed values of each single-choice or multiple-choice parameter, by parameter name."""
        return {name: values for name, field in cls.model_fields.items() if (values := _list_field_choices(field))}

    @classmethod
    def table(cls) -> list[dict[str, Any]]:
        """Return one row per parameter, with the keys name, default, range and meaning."""
        rows, choices = [], cls.choices()
        for name, field in sorted(cls.model_fields.items(), key=lambda item: item[0] == "fail_if"):
            limits = ", ".join(choices.get(name, ())) or " … ".join(
                "" if bound is None else f"{bound:,.10g}" for bound in _get_field_bounds(field)
            )
            allowed = limits if limits.strip(" …") else ""
            rows.append({"name": name, "default": field.default, "range": allowed, "meaning": field.description})
        return rows

    @field_validator("*", mode="before")
    @classmethod
    def _coerce_scalar(cls, value: object, info: ValidationInfo) -> object:
        """Convert a scalar from papermill, YAML or the command line into a form that pydantic accepts."""
        assert info.field_name is not None
        kind = cls.model_fields[info.field_name].annotation
        value = unwrap_numpy(value)
        if kind in _TYPE_NAMES and not _is_coercible(kind, value):
            raise PydanticKnownError("string_type")  # `_translate_validation_error` names the expected type
        if kind is str:
            return str(value)
        if not isinstance(value, str):
            return value
        return _parse_number(value) if kind in (int, float) else value.strip()

    @model_validator(mode="wrap")
    @classmethod
    def _validate_all(cls, values: Any, validate: ModelWrapValidatorHandler[Self], info: ValidationInfo) -> Self:
        """Validate each value and the combinations of values, and report all problems in one BadInput.

        `info.context`, if set, names the values that the user chose explicitly. By default, all given values
        count as explicit.
        """
        automatic: set[str] = set()
        if isinstance(values, Mapping):
            automatic = {name for name in cls.model_fields.keys() & cls.accepts_auto if _is_auto(values.get(name))}
            unset = {name for name in cls.model_fields if values.get(name) is None}  # null in JSON or YAML: the default
            values = {name: value for name, value in values.items() if name not in unset | automatic}
        problems: list[str] = []
        invalid: Set[object] = set()
        try:
            parameters = validate(values)
        except ValidationError as error:
            errors = error.errors(include_url=False)
            for detail in errors:
                problems += _translate_validation_error(cls, detail, values)
            invalid = {detail["loc"][0] for detail in errors}
            # Replace invalid values by their defaults, so that the combinations can still be checked.
            parameters = validate({name: value for name, value in values.items() if name not in invalid})
        parameters._replace_auto(automatic)
        conflicts = _find_conflicts_of_given_values(parameters, invalid)
        explicit = parameters.model_fields_set | automatic if info.context is None else info.context
        problems += conflicts + _find_ignored_value_problems(parameters, explicit, automatic)
        if problems:
            raise BadInput(problems)
        return parameters


def _find_conflicts_of_given_values(parameters: Parameters, invalid: Set[object]) -> list[str]:
    """Return the conflicts that are not about the defaults which replace the `invalid` values.

    A conflict is about such a default if it changes when the parameter is at its upper limit instead.
    """
    conflicts = parameters.find_conflicts()
    if not conflicts or not invalid:
        return conflicts
    at_limits = parameters.model_copy(update=_get_upper_limits(type(parameters), invalid)).find_conflicts()
    return [conflict for conflict in conflicts if conflict in at_limits]


def _get_upper_limits(kind: type[Parameters], names: Set[object]) -> dict[str, float]:
    """Return the highest valid value of each of the named parameters that has one."""
    limits = {name: _get_field_bounds(field)[1] for name, field in kind.model_fields.items() if name in names}
    return {name: limit for name, limit in limits.items() if limit is not None}


def _find_ignored_value_problems(p: Parameters, names: Set[str], automatic: Set[str] = frozenset()) -> list[str]:
    """Return a problem for each parameter in `names` whose value would be ignored.

    With `run_id` or `resume`, the parameters of the recorded run apply. A different value would have no effect, and
    would be misleading next to that run's results. The parameters in `automatic` were "auto", which fits any run.
    """
    values = p.as_dict()
    run_parameter = next((name for name in _RUN_REFERENCES if values.get(name)), None)
    # If every parameter is given, the caller probably passed the result of `as_dict()` instead of choosing each value.
    # In that case, check only the values that differ from their defaults.
    all_given, fields = names >= values.keys(), type(p).model_fields
    checked = names - {run_parameter, *_NEUTRAL_PARAMETERS, *automatic}
    explicit = {
        name: value
        for name, value in values.items()
        if name in checked and not (all_given and value == fields[name].default)
    }
    if run_parameter is None or not explicit:
        return []
    from labkit.results.store import open_run_quietly  # imports pyarrow, which takes a tenth of a second

    try:
        run = open_run_quietly(values[run_parameter], getattr(p, "experiment", None))
    except RunError:  # the experiment will raise the same error when it opens the run
        return []
    recorded = read_options(run)
    return [
        f"{name}: {value!r} would be ignored: {run_parameter} names a run that had {recorded[name]!r}; "
        f"omit {name} or {run_parameter}"
        for name, value in explicit.items()
        if run.experiment == getattr(p, "experiment", None) and value != recorded[name]
    ]


def read_yaml(path: Path) -> dict[str, Any]:
    """Read a flat mapping of parameters. Raises BadInput if the file is missing, malformed or nested."""
    content = input_files.read_yaml(path)
    if content is None:
        return {}
    if not isinstance(content, dict):
        raise BadInput(f"{path} must contain `name: value` lines, not a {type(content).__name__}")
    sensitive_parameters.reject_caller_only_parameters(content, f"a file ({path})")
    return {str(name): value for name, value in content.items()}


def parse_assignments(pairs: tuple[str, ...] | list[str]) -> dict[str, str]:
    """Parse `name=value` arguments from the command line.

    Raises BadInput listing every argument without `=` and every repeated name. A repeat is an error, as in a YAML file,
    because the last value would otherwise win silently.
    """
    problems = [f"{pair!r} is not of the form name=value" for pair in pairs if "=" not in pair]
    pairs_by_name: dict[str, list[str]] = {}
    for pair in pairs:
        pairs_by_name.setdefault(pair.split("=", 1)[0], []).append(pair)
    problems += [
        f"{name!r} is given {'twice' if len(repeats) == 2 else f'{len(repeats)} times'}: {', '.join(repeats)}"
        for name, repeats in pairs_by_name.items()
        if len(repeats) > 1 and all("=" in pair for pair in repeats)
    ]
    if problems:
        raise BadInput([mask_secrets(problem) for problem in problems])
    return dict(pair.split("=", 1) for pair in pairs)


def _format_value(value: object) -> str:
    return (
        join_list(value) if isinstance(value, tuple) else f"{value:g}" if isinstance(value, int | float) else str(value)
    )


def _is_auto(value: object) -> bool:
    return isinstance(value, str) and value.strip() == AUTO


def _is_coercible(kind: Any, value: object) -> bool:
    """Return whether `value` is a string, or a bool or number that matches `kind`. 1 is not accepted as true."""
    return isinstance(value, str) or (isinstance(value, int | float) and isinstance(value, bool) == (kind is bool))


def _parse_number(text: str) -> int | float | str:
    """Parse a number; 1_000, 1e6, 0x10 and 3.0 become integers. Return other text unchanged for pydantic to reject."""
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


def _translate_validation_error(
    parameter_class: type[Parameters], error: ErrorDetails, values: Mapping[str, Any]
) -> list[str]:
    """Translate one pydantic error into messages that begin with the parameter's name."""
    name, *element_index = map(str, error["loc"])
    fields = parameter_class.model_fields
    if error["type"] == "extra_forbidden":
        return [notebook_parameters.describe_unknown_parameter(name, fields)]
    cause = error.get("ctx", {}).get("error")
    if isinstance(cause, ValueError):
        return [f"{name}: {problem}" for problem in cause.args]
    field, value = (_get_element_field(fields[name]), error["input"]) if element_index else (fields[name], values[name])
    if choices := _list_field_choices(fields[name]):
        # papermill reads its files as YAML 1.1, in which on and off are booleans. labkit's own reader does not.
        quote = "; YAML reads on and off as booleans: quote them" if {"on", "off"} & {*choices} else ""
        is_boolean = str(value) in ("True", "False")
        return [f"{name}: {value!r} is not among {', '.join(choices)}{quote if is_boolean else ''}"]
    if error["type"] in ("greater_than_equal", "less_than_equal"):
        low, high = _get_field_bounds(field)
        bounds = f"at least {low:,.10g}" if high is None else f"between {low:,.10g} and {high:,.10g}"
        return [f"{name}: {value} is out of range, it must be {bounds}"]
    if error["type"] == "too_short":
        return [f"{name}: {value!r} is empty; give at least one value"]
    return [f"{name}: {_describe_wrong_type(value, field, accepts_auto=name in parameter_class.accepts_auto)}"]


def _describe_wrong_type(value: object, field: FieldInfo, *, accepts_auto: bool) -> str:
    kind = str if field.annotation == str | None else field.annotation
    expected = _TYPE_NAMES[kind] + (f" or {AUTO}" if accepts_auto else "")
    has_separators = re.fullmatch(r"\d+([,'\s]\d+)+(\.\d+)?", str(value))
    hint = "; write 0.5 with a point, and 1000 without a separator"
    return f"{value!r} is not {expected}{hint if has_separators else ''}"


def _get_element_field(field: FieldInfo) -> FieldInfo:
    """Return the pydantic field that describes one element of a tuple parameter. A scalar's field is returned as is."""
    if get_origin(field.annotation) is not tuple:
        return field
    return FieldInfo.from_annotation(get_args(field.annotation)[0])


def _list_field_choices(field: FieldInfo) -> tuple[str, ...]:
    """Return a field's allowed values, or an empty tuple if the field is not a choice."""
    item = _get_element_field(field)
    if get_origin(item.annotation) is Literal:
        return get_args(item.annotation)
    return next((annotation.choices for annotation in item.metadata if isinstance(annotation, TextConversion)), ())


def _get_field_bounds(field: FieldInfo) -> tuple[Any, Any]:
    """Return a field's minimum and maximum, with None for a missing bound."""
    low, high = (
        next((getattr(constraint, name) for constraint in field.metadata if hasattr(constraint, name)), None)
        for name in ("ge", "le")
    )
    return low, high
