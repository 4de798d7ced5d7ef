"""The conditions that repetitions of a workload must share: its scripts, its number of nodes, and its options."""

from collections.abc import Callable, Iterable, Mapping, Sequence

from labkit._internal.number_formatting import format_quantity
from labkit.analysis.frames.row_helpers import group_by
from labkit.results import digests, recorded_options
from labkit.results.schema import LoadBlock
from labkit.results.store import Run

Conditions = Mapping[str, str | float]
"""Values by column name. An option that the load does not use is absent.

Every load has the `MAIN_CONDITIONS`. One that does not apply, such as the users at a fixed rate, is 0 or "".
"""

CHECKSUM = "checksum"
_CHECKSUM_CHARS = 6
_NODES = "nodes"
_MAIN_OPTIONS = ("vus", "rate", "connections")
MAIN_CONDITIONS = (CHECKSUM, *_MAIN_OPTIONS)
_SPLIT_FIRST = ((CHECKSUM,), ("vus", "rate"), (_NODES,))
_SPLIT_LAST = (("connections",), ("processes",))
"""The defaults of these depend on other options and the target, so they separate only runs that are otherwise equal."""

type _Values = tuple[str | float, ...]
type _Part[T] = tuple[Conditions, list[list[T]]]


def read_conditions(run: Run, workload: str, arm: str, step: float = 0.0) -> Conditions:
    """Return the conditions of a workload on an arm. `step` is the number of users at a step of a concurrency sweep."""
    options = {
        name: value
        for name, value in recorded_options.read_used_options(run, workload).items()
        if value is not None and recorded_options.shapes_load(run.experiment, name)
    }
    main = {name: float(options.get(name) or 0) for name in _MAIN_OPTIONS}
    main["vus"] = float(step) or main["vus"]
    return {CHECKSUM: compute_script_checksum(run), **_read_node_count(run, arm), **options, **main}


def _read_node_count(run: Run, arm: str) -> Conditions:
    """Return how many nodes served an arm, if labkit has chosen them.

    The primary alone has no count, so that it is the baseline for every number of replicas.
    """
    is_sql_load = bool(recorded_options.get_roles(run.experiment)) and "url" not in run.parameters
    loads = (block for block in run.blocks if isinstance(block, LoadBlock) and block.arm == arm)
    nodes = {node for block in loads for node in block.nodes}
    primaries = {node.name for node in run.record.nodes if node.role == "primary"}
    return {_NODES: float(len(nodes))} if is_sql_load and nodes - primaries else {}


def compute_script_checksum(run: Run) -> str:
    """Return a short checksum of the text of a run's scripts; "" if it has none."""
    of_scripts = sorted(run.record.scripts.values())
    digest = digests.hash_text("".join(of_scripts)) if len(of_scripts) > 1 else "".join(of_scripts)
    return shorten_digest(digest)


def shorten_digest(digest: str) -> str:
    return digest.rpartition(":")[2][:_CHECKSUM_CHARS]


def select_applicable(conditions: Conditions) -> Conditions:
    """Omit the main conditions that do not apply. For another option, such as `hit_ratio`, 0 is a value."""
    return {name: value for name, value in conditions.items() if value or name not in MAIN_CONDITIONS}


def list_condition_columns(of_rows: Iterable[Conditions]) -> list[str]:
    """List the names of the conditions that apply to any row, beginning with the main ones."""
    names = [name for conditions in of_rows for name in select_applicable(conditions)]
    return [name for name in dict.fromkeys([*MAIN_CONDITIONS, *names]) if name in names]


def describe_conditions(conditions: Conditions) -> list[str]:
    """Return a phrase, such as "4 users" or "hit_ratio 0", for each condition that applies."""
    return [_describe_condition(name, value) for name, value in select_applicable(conditions).items()]


def _describe_condition(name: str, value: str | float) -> str:
    if isinstance(value, str | bool):
        return f"no {name}" if value == "" else f"{name} {value}"
    if noun := {"vus": "user", "connections": "connection", _NODES: "node"}.get(name):
        return format_quantity(round(value), noun)
    return f"{name} {value:,.10g}"


def split_into_repetitions[T](series: Sequence[Sequence[T]], read: Callable[[T], Conditions]) -> list[_Part[T]]:
    """Split a baseline's and its candidates' results into parts, in each of which every series has only repetitions.

    Return each part with the conditions that distinguish it, and with one list for each series, which may be empty. A
    condition in which the series merely differ from each other is the subject of the comparison, and splits nothing.
    A result that does not use an option is in the part of each of the option's values.
    """
    with_conditions = [[(item, read(item)) for item in items] for items in series]
    present = dict.fromkeys(name for items in with_conditions for _, conditions in items for name in conditions)
    others = [(name,) for name in present if name not in (*MAIN_CONDITIONS, _NODES) and (name,) not in _SPLIT_LAST]
    parts: list[_Part[tuple[T, Conditions]]] = [({}, with_conditions)]
    for names in (*_SPLIT_FIRST, *others, *_SPLIT_LAST):
        parts = [
            ({**known, **conditions}, part) for known, lists in parts for conditions, part in _split_by(names, lists)
        ]
    return [(conditions, [[item for item, _ in items] for items in lists]) for conditions, lists in parts]


def _split_by[T](names: Sequence[str], series: list[list[tuple[T, Conditions]]]) -> list[_Part[tuple[T, Conditions]]]:
    def read(result: tuple[T, Conditions]) -> _Values:
        return tuple(result[1][name] for name in names if name in result[1])

    of_series = [dict.fromkeys(filter(None, map(read, results))) for results in series]
    series_by_values = group_by((values for distinct in of_series for values in distinct), lambda values: values)
    is_mixed = any(len(distinct) > 1 for distinct in of_series)
    # For example, two arms with 1 user and two arms with 20 users are two comparisons.
    has_several_comparisons = sum(len(sharing) > 1 for sharing in series_by_values.values()) > 1
    if not (is_mixed or (has_several_comparisons and names[0] in MAIN_CONDITIONS)):
        return [({}, series)]
    has_text = any(isinstance(values[0], str) for values in series_by_values)
    return [
        (
            dict(zip(names, values, strict=True)),
            [[result for result in results if read(result) in (values, ())] for results in series],
        )
        for values in (series_by_values if has_text else sorted(series_by_values))
    ]
