"""Exercises in which students design their own runs: custom SQL scripts, repeated runs and A/B comparisons."""

import contextlib
import re
from collections.abc import Sequence
from pathlib import Path
from typing import get_args

from labkit._internal.names import BuiltInScript, remove_budget_suffix
from labkit.analysis import frames
from labkit.analysis.statistics import compare
from labkit.course.exercises.recorded_runs.grading import (
    RecordedRunExercise,
    RunParameterInputField,
    RunResultsTable,
    parse_number,
)
from labkit.course.exercises.rubric import CriterionResult, TeachingNotes
from labkit.errors import RunError
from labkit.results.checkers.expect_comments import match_expect_comment
from labkit.results.schema import LoadBlock
from labkit.results.store import Run, RunStore, read_script

_IGNORED_PARAMETERS = ("seed",)
"""Parameters that are ignored when runs are compared, because they only affect random values."""
_MAX_LISTED_RUNS = 8
_SHORT_RUN = ("interventions_s=0", "arms=primary-only,replicas-round-robin")
_TABLES_FIELD = RunParameterInputField(
    "setup",
    "Your tables",
    file="tables.sql",
    initial_text="CREATE TABLE orders (id integer PRIMARY KEY, customer integer, total numeric);\n"
    "INSERT INTO orders SELECT n, n % 500, n % 90 + 10 FROM generate_series(1, 10000) AS n;",
)
_SCRIPT_FIELD = RunParameterInputField(
    "workload",
    "Your script",
    file="mine.sql",
    initial_text="\\set id random(1, 10000)\nSELECT … FROM orders WHERE … = :id;",
)


def _list_changed_parameters(a: Sequence[Run], b: Sequence[Run]) -> list[str]:
    return [name for name in compare.parameters(a, b)["parameter"] if name not in _IGNORED_PARAMETERS]


def _check_single_parameter_change(_: Run, answer: Sequence[str]) -> list[CriterionResult]:
    a, b = compare.sides(*answer)
    changed = _list_changed_parameters(a, b)
    rates = compare.runs(a, b, ["requests_per_s"])
    differs = bool(((rates["relative_low"] > 0) | (rates["relative_high"] < 0)).any())
    return [
        CriterionResult(
            "the baseline and the candidate each have three runs or more",
            min(len(a), len(b)) >= compare.MIN_SAMPLES_FOR_INTERVAL,
            "A run counts as one sample, however long it is. Specify several runs, separated by commas.",
            "the baseline or the candidate has fewer than three runs",
        ),
        CriterionResult(
            "exactly one parameter differs between baseline and candidate",
            len(changed) == 1,
            "If two things change, which of them made the difference?"
            if changed
            else "All runs have the same parameters.",
            f"{len(changed)} parameters differ between baseline and candidate, not one",
        ),
        CriterionResult(
            "the difference in requests per second is significant",
            differs,
            "Every confidence interval includes zero: try a larger change, or more runs.",
            "the difference in requests per second could be chance",
        ),
    ]


def _check_own_script(run: Run, _: Sequence[str]) -> list[CriterionResult]:
    headline = frames.headline(run)
    return [
        CriterionResult(
            "the workload is your own script",
            bool(_list_own_script_names(run)),
            "Set `workload` to a file with the statements to measure; see docs/own_queries.md for an example.",
            "the workload of this run is not your own script",
        ),
        CriterionResult(
            "the script ran on the primary alone and on replicas",
            len(headline["arm"].unique()) > 1,
            "Statements that write stay on the primary, so replicas cannot be compared with it.",
            "this run does not compare the primary with replicas",
        ),
        _grade_no_failed_requests(run),
        CriterionResult(
            "differences have confidence intervals",
            bool(compare.arms(run, ["requests_per_s"])["relative_low"].notna().any()),
            "With fewer than three rounds a difference cannot be distinguished from chance.",
            "this run has too few rounds for a confidence interval",
        ),
    ]


def _list_own_script_names(run: Run) -> list[str]:
    """Return the file names of the student's own scripts in the run's `workload` parameter."""
    # Exclude the built-in workloads. `run.record.dataset` describes labkit's users table, which only they use, so if it
    # is set, the measured workloads are built in.
    blocks = run._blocks_of(LoadBlock) if run.record.dataset else []
    measured = [remove_budget_suffix(block.workload, block.node_cpus) for block in blocks]
    requested = [re.sub(r"@\d+$", "", word.strip()) for word in str(run.parameters.get("workload") or "").split(",")]
    return [Path(name).name for name in requested if name and name not in (*get_args(BuiltInScript), *measured)]


def _read_recorded_scripts(run: Run) -> str:
    """Return the recorded text of the student's scripts, or "" if there are none. Raises RunError, RunDamaged."""
    return "\n".join(read_script(run, name) for name in _list_own_script_names(run))


def _check_script_has_expect_comment(run: Run, _: Sequence[str]) -> list[CriterionResult]:
    comments = [line.rpartition("--")[2] for line in _read_recorded_scripts(run).splitlines() if "--" in line]
    return [
        CriterionResult(
            "the script checks its query results",
            any(match_expect_comment(comment) for comment in comments),
            "Put an `-- expect` comment after a statement to specify its result; see docs/own_queries.md.",
            "no script of this run checks its query results",
        ),
        _grade_no_failed_requests(run),
    ]


def _grade_no_failed_requests(run: Run) -> CriterionResult:
    return CriterionResult(
        "every request succeeded",
        int(frames.headline(run)["errors"].sum()) == 0,
        "Some requests failed; the report says with which SQLSTATE.",
        "some requests failed, or returned a wrong result",
    )


def _check_repeated_run(run: Run, answer: Sequence[str]) -> list[CriterionResult]:
    """Grade the student's answer to how much throughput changed since the previous run (first workload and arm)."""
    (before,), _ = compare.sides("previous", str(run.path))
    changed = _list_changed_parameters([before], [run])
    first, second = (float(frames.headline(compared)["requests_per_s"].iloc[0]) for compared in (before, run))
    difference, given = 100 * abs(second / first - 1), parse_number(answer[0])
    return [
        CriterionResult(
            "the last two runs have the same parameters",
            not changed,
            "Run the experiment again, without changing a parameter.",
            "the last two runs have different parameters",
        ),
        CriterionResult(
            f"their requests per second differ by {answer[0]} %",
            abs(abs(given) - difference) <= 0.5,
            "On the first arm, by what percentage does the later run's throughput differ from the earlier run's?",
            f"their requests per second do not differ by {answer[0]} %",
        ),
    ]


def _build_recent_runs_worksheet(run: Run) -> RunResultsTable:
    """Tabulate the throughput of `run` and of the runs before it, with the parameters that differ from `run`."""
    store, rows = RunStore(run.path.parents[1]), []
    for name in [name for name in store.ids(run.experiment) if name <= run.id][-_MAX_LISTED_RUNS:]:
        with contextlib.suppress(RunError):  # an interrupted run has no results
            other = store.open(name)
            changed = _list_changed_parameters([other], [run])
            differs = ", ".join(f"{name}={other.parameters.get(name)}" for name in changed)
            for rate in frames.headline(other)["requests_per_s"].iloc[:1]:
                rows.append([other.id.rpartition("-")[2], differs or "nothing", f"{rate:,.0f}"])
    headers = ["run", "what differs from the newest", "requests/s"]
    return RunResultsTable("The last runs, oldest first: the first workload on the first arm.", headers, rows)


EXERCISES = (
    RecordedRunExercise(
        name="change-one-thing",
        lesson="16_compare_runs.ipynb",
        task="Show that one parameter makes a difference. Run read-scaling three times with a change and three times "
        "without, alternating. Then list the baseline runs (A) and the candidate runs (B), separated by commas.",
        experiment="read-scaling",
        check=_check_single_parameter_change,
        answer=("RUNS_A", "RUNS_B"),
        worksheet=_build_recent_runs_worksheet,
        parameter_fields=(RunParameterInputField("", "Change for the next run (name=value, or nothing)"),),
        preset_overrides=(*_SHORT_RUN, "workloads=get-user"),
        needs_several_runs=True,
        guide=TeachingNotes(
            difficulty="hard",
            minutes=10,
            hint="Choose a change that is much larger than the noise, such as `connections=2` against 16. Make "
            "three runs with it and three without.",
            explanation="Two runs differ even when nothing was changed, so a single pair cannot separate a change "
            "from noise. Several runs per group show how large the noise is, and the confidence interval of the "
            "difference takes it into account. With exactly one parameter changed there is one suspect, and if the "
            "runs alternate, a slow period of the machine affects both groups.",
            solution="Make six alternating runs: without a change, with connections=2, without, with, without, with. "
            "Name the first, third and fifth as the baseline (A), and the others as the candidate (B).",
        ),
    ),
    RecordedRunExercise(
        name="ask-your-own-question",
        lesson="15_your_own_queries.ipynb",
        task="What would replicas do for a query of yours? A script is the SQL that each user sends again and again. "
        "Write one that reads an order: `\\set` picks a random `:id` each time.",
        experiment="read-scaling",
        check=_check_own_script,
        parameter_fields=(_TABLES_FIELD, _SCRIPT_FIELD),
        preset_overrides=_SHORT_RUN,
        guide=TeachingNotes(
            difficulty="easy",
            minutes=3,
            hint="A script is SQL in pgbench's language: `\\set` picks a value, and `:id` puts it into a "
            "statement. Only a script that reads can go to replicas.",
            explanation="What replicas add depends on the query: one that costs the server much CPU can gain from "
            "more machines, and a cheap one is often limited by the client or the network. So a benchmark of other "
            "people's queries says little about yours. Pick the values at random as your users would, or you measure "
            "a single row that is always in the cache.",
            solution="\\set id random(1, 10000)\nSELECT total FROM orders WHERE id = :id;",
        ),
    ),
    RecordedRunExercise(
        name="look-at-the-answers",
        lesson="15_your_own_queries.ipynb",
        task="A query that finds nothing is fast, and proves nothing. Write a script that reads an order, and have "
        "every result checked: a comment such as `-- expect rows=3` after a statement specifies the correct result.",
        experiment="read-scaling",
        check=_check_script_has_expect_comment,
        parameter_fields=(_TABLES_FIELD, _SCRIPT_FIELD),
        preset_overrides=_SHORT_RUN,
        guide=TeachingNotes(
            difficulty="medium",
            minutes=4,
            hint="How many rows does a query by the primary key return? Put `-- expect rows=1` on the line after it.",
            explanation="A load test counts responses, and an error or an empty result is usually the quickest "
            "response that a server can give. A wrong key, a missing table or a replica that is behind can therefore "
            "look like a gain. With an expectation in the script, such responses count as failures and not as "
            "throughput.",
            solution="\\set id random(1, 10000)\n"
            "SELECT total FROM orders WHERE id = :id;\n"
            "-- expect rows=1\n"
            "-- expect column total is not null",
        ),
    ),
    RecordedRunExercise(
        name="repeat-a-run",
        lesson="16_compare_runs.ipynb",
        task="Run read-scaling twice, unchanged. By what percentage do the requests per second of the primary "
        "alone differ? The tolerance is half a percentage point. Remember this noise when you compare other runs.",
        experiment="read-scaling",
        check=_check_repeated_run,
        answer=("PERCENT",),
        worksheet=_build_recent_runs_worksheet,
        preset_overrides=(*_SHORT_RUN, "workloads=get-user"),
        needs_several_runs=True,
        guide=TeachingNotes(
            difficulty="easy",
            minutes=4,
            hint="Run the experiment twice, unchanged. Divide the later figure by the earlier one.",
            explanation="Nothing was changed, so all of this difference is noise: other programs, caches, the clock "
            "rate of the CPU. A difference of that size between two other runs shows nothing. One pair gives only a "
            "rough idea of the noise, which is why a comparison needs several baseline and candidate runs.",
            solution="100 × (later ÷ earlier − 1), of the requests per second of the last two runs. The sign does "
            "not matter.",
        ),
    ),
)
