"""Lab 4's dicts of runs: their keys, the step that each run stores, and the search for a project's stored runs."""

import contextlib
import itertools
import re
import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import pandas as pd

from labkit._internal import paths
from labkit._internal.names import LOAD_TEST
from labkit._internal.remedies import make_text_remedy
from labkit.errors import RunError, RunNotFound
from labkit.results import layout, sanitize
from labkit.results.store import Run, read_run

Reads = Mapping[str, Sequence[Run]]
"""The read loads, one for each query, under "before" and "after". Later pairs are under "after 2" and so on."""
RunsByName = Mapping[str, Run]
"""The loads with a CPU quota by step, or the write loads by replication mode."""
Pair = Mapping[str, Mapping[str, Run]]
"""The runs of one pair of loads, by step and query."""

READ_TARGETS = {"before": "primary", "after": "replicas"}
KILL_MODES = ("ANY 1", "FIRST 1", "async", "keep")
QUERIES = ("get-user", "search-users")
"""The queries of a step whose runs do not list them, as those of labkit 0.12 and earlier."""
IN_TURNS = "in turns"
SECOND_BACKEND = "second_backend"
"""The key of a load's facts under which turns have the facts of the backend "before"."""
_GET_LOADS = (
    make_text_remedy("run their cell"),
    make_text_remedy("if they had finished earlier, run `runs, limited, kills = job.open_runs()`"),
)
_FACTS_FIELD, _STEP_FIELD, _WHY_NO_QUOTA = "lab_4", "lab_4_step", "why_no_quota"


def name_step(step: str, pair: int = 1) -> str:
    """Return the key of a step in a pair, which is also the middle of its default label."""
    return step if pair == 1 else f"{step} {pair}"


def name_quota_step(step: str) -> str:
    return f"{step} with a quota"


def make_label(project: object, key: str) -> str:
    return f"lab 4 {key} {_identify(project)}"


def _identify(project: object) -> str:
    return f"{_compute_checksum(project):08x}"


def store_step(run: Run, project: object, step: str, pair: int) -> None:
    """Add to run.json the project's checksum, the step and the pair, by which the run is found under any label."""
    fields: Any = {_STEP_FIELD: {"project": _identify(project), "step": step, "pair": pair}}
    run.update(**fields)


def collect_facts(
    loads: Sequence[Run], checks: pd.DataFrame | Mapping[str, pd.DataFrame], table: Mapping[str, Any] | None
) -> dict[str, Any]:
    """Return what a step's loads do not record: the results of `check_reads`, and what must stay the same."""
    if not isinstance(checks, pd.DataFrame):
        return collect_facts(loads, checks["after"], table) | {SECOND_BACKEND: _convert_checks(checks["before"])}
    facts = _convert_checks(checks) | {"queries": list(group_by_query(loads))}
    # A request without placeholders may hold the id of a user whom each start of the lab registers anew.
    requests = [text if re.search(r"{\w", text) else name for name, text in checks["request"].items()]
    facts["definitions"] = _compute_checksum(requests)
    if table:
        facts |= {"rows": table["rows"], "indexes": _compute_checksum([(index,) for index in table["indexes"]])}
    return facts


def _convert_checks(checks: pd.DataFrame) -> dict[str, Any]:
    """Return each column by query, without the requests, whose paths may hold a secret."""
    return {str(name): checks[name].to_dict() for name in checks if name != "request"}


def _compute_checksum(value: object) -> int:
    return zlib.crc32(str(value).encode())


def store_load_facts(run: Run, facts: Mapping[str, Any]) -> None:
    """Add the result of `collect_facts` to run.json."""
    fields: Any = {_FACTS_FIELD: dict(facts)}
    run.update(**fields)


def get_load_facts(run: Run, step: str = "after") -> Mapping[str, Any]:
    """Return the facts of `store_load_facts`; empty for any other run.

    If two backends took turns in the run, `step` selects one of them.
    """
    facts = dict((run.record.model_extra or {}).get(_FACTS_FIELD, {}))
    return facts | facts.get(SECOND_BACKEND, {}) if step == "before" else facts


def store_why_no_quota(loads: Sequence[Run], reason: str) -> None:
    """Add to a step's loads, if it has any, why the lab has no pair with a CPU quota, so that a new kernel knows."""
    if loads:
        first = read_run(loads[0].path)  # The notebook's own Run may lack fields that were stored since.
        store_load_facts(first, {**get_load_facts(first), _WHY_NO_QUOTA: reason})


def read_why_no_quota(reads: Reads) -> str:
    """Return the first reason that `store_why_no_quota` has stored; "" if there is none."""
    firsts = [read_run(reads[step][0].path) for step in READ_TARGETS if step in reads]
    return next(filter(None, (get_load_facts(run).get(_WHY_NO_QUOTA) for run in firsts)), "")


def took_turns(reads: Reads) -> bool:
    """Return whether the loads after the move are the turns of two backends, which need no loads before it."""
    return any(SECOND_BACKEND in get_load_facts(run) for run in reads.get("after", ()))


def get_start(run: Run) -> str:
    return run.record.epoch.utc


def get_primary_name(run: Run) -> str:
    return next(node.name for node in run.record.nodes if node.role == "primary")


def group_by_query(runs: Sequence[Run]) -> dict[str, Run]:
    return {run.parameter("workload", str): run for run in runs}


def get_step(reads: Reads, step: str, pair: int = 1, since: str = "") -> dict[str, Run]:
    """Return a step's runs by query. Raises RunNotFound unless they exist, and began after the UTC time `since`."""
    runs = reads.get(name_step(step, pair))
    if not runs or get_start(runs[0]) < since:
        reason = f"the loads {step} the move are incomplete or outdated"
        raise RunNotFound(reason, remedy=_GET_LOADS)
    return group_by_query(runs)


def list_pairs(reads: Reads) -> list[Pair]:
    """List the first pair of loads, and the complete pairs that followed it. Raises RunNotFound without the first."""
    before = get_step(reads, "before")
    pairs: list[Pair] = [{"before": before, "after": get_step(reads, "after", since=get_start(reads["before"][0]))}]
    with contextlib.suppress(RunNotFound):
        for number in itertools.count(2):
            since = max(get_start(run) for runs in pairs[-1].values() for run in runs.values())
            pairs.append({step: get_step(reads, step, number, since) for step in READ_TARGETS})
    return pairs


def select_quota_runs(limited: RunsByName, reads: Reads) -> dict[str, Run]:
    """Return the loads with a quota that followed their step's read loads. "after" counts only after "before"."""
    runs: dict[str, Run] = {}
    for step in READ_TARGETS:
        earlier = [*reads.get(step, ()), *runs.values()]
        if step not in limited or any(get_start(limited[step]) < get_start(run) for run in earlier):
            break
        runs[step] = limited[step]
    return runs


class StoredRuns:
    """A project's stored runs by their keys. A run that stores no step goes by its label."""

    def __init__(self, project: object) -> None:
        self._by_key: dict[str, list[Run]] = {}
        checksum = _identify(project)
        for run in sorted(_open_runs_that_mention(checksum), key=get_start):
            stored = (run.record.model_extra or {}).get(_STEP_FIELD, {})
            if stored.get("project") == checksum:
                self._by_key.setdefault(name_step(stored["step"], stored["pair"]), []).append(run)
            elif run.label.startswith("lab 4 ") and run.label.endswith(f" {checksum}"):
                self._by_key.setdefault(run.label.removeprefix("lab 4 ").removesuffix(f" {checksum}"), []).append(run)

    def find_newest(self, key: str) -> Run | None:
        """Return the newest run of a step; None if there is none, or if it was interrupted."""
        runs = self._by_key.get(key)
        return runs[-1] if runs and runs[-1].state == "complete" else None

    def find_reads(self) -> dict[str, list[Run]]:
        """Return each step's newest loads, unless a query lacks a checked run, or the first loads are newer."""
        reads = {}
        for pair in range(1, len(self._by_key) + 1):
            for key in (name_step(step, pair) for step in READ_TARGETS):
                if not (stored := self._by_key.get(key)):
                    continue
                queries = list(get_load_facts(stored[-1]).get("queries", QUERIES))
                runs = [run for run in stored[-len(queries) :] if get_load_facts(run)]
                if list(group_by_query(runs)) == queries:
                    reads[key] = runs
        since = get_start(reads["before"][0]) if "before" in reads else ""
        return {key: runs for key, runs in reads.items() if get_start(runs[0]) >= since}

    def find_quota_runs(self) -> dict[str, Run]:
        return {step: run for step in READ_TARGETS if (run := self.find_newest(name_quota_step(step)))}

    def find_kills(self) -> dict[str, Run]:
        """Return the newest write load of each mode, oldest first."""
        kills = {mode: run for mode in KILL_MODES if (run := self.find_newest(mode))}
        return dict(sorted(kills.items(), key=lambda item: get_start(item[1])))


def _open_runs_that_mention(checksum: str) -> list[Run]:
    """Open the load tests whose run.json has a text, without parsing that of the others."""
    runs = []
    for path in layout.list_runs(paths.runs_folder()):
        with contextlib.suppress(OSError, RunError):  # A damaged run must not keep the lab from starting.
            sanitize.check_directory_entry(file := path / layout.RECORD)
            if path.parent.name == LOAD_TEST and checksum.encode() in file.read_bytes():
                runs.append(read_run(path))
    return runs
