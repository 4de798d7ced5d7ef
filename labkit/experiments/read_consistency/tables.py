"""The tables of a `read-consistency` run, in words."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import pandas as pd

from labkit._internal import names
from labkit.analysis.answers import digits
from labkit.analysis.frames.rows import each
from labkit.analysis.words import UNKNOWN, Words, instead, number, span, whole
from labkit.experiments.read_consistency.promises import ANOMALIES, WORDS, depends_on_replicas
from labkit.experiments.read_consistency.rates import anomalies, costs, first_reads, first_scenario, staleness, stalls
from labkit.experiments.read_consistency.witnesses import Witness
from labkit.experiments.read_consistency.witnesses import witness as worst
from labkit.results.store import Run

NONE = "none"
_LEVEL = "synchronous_commit"


def table(run: Run) -> pd.DataFrame:
    """What each policy costs, and which anomalies its readers saw, in the first scenario."""
    return _by_policy(
        run,
        lambda row, seen: (
            {
                "reads/s": number(row.reads_per_s),
                "read p99, ms": number(row.read_p99_ms),
                "commit p50, ms": number(row.commit_p50_ms),
                "reads on the primary": digits.percent(row.on_primary),
            }
            | {WORDS[anomaly]: _short(seen[anomaly]) for anomaly in ANOMALIES}
        ),
        only=str(costs(run)["scenario"].iloc[0]),
    )


def price(run: Run) -> pd.DataFrame:
    """What each policy costs, with 95 % intervals over rounds."""

    def of_policy(row: Any, _: dict[str, Any]) -> dict[str, str]:
        return {
            "reads/s": _with_limits(row, "reads_per_s"),
            "times the primary alone": _with_limits(row, "ratio"),
            "read p50, ms": _with_limits(row, "read_p50_ms"),
            "read p99, ms": _with_limits(row, "read_p99_ms"),
            "commits/s": _with_limits(row, "commits_per_s"),
            "commit p50, ms": _with_limits(row, "commit_p50_ms"),
            "commit p99, ms": _with_limits(row, "commit_p99_ms"),
            "write and read back p50, ms": _with_limits(row, "write_read_p50_ms"),
            "rounds": str(row.rounds),
        }

    return _by_policy(run, of_policy)


def seen(run: Run) -> pd.DataFrame:
    """How often each anomaly was seen, with 95 % intervals over rounds; of those that were not, how rare they are."""
    return _by_policy(run, lambda _, seen: {WORDS[anomaly]: _in_full(seen[anomaly]) for anomaly in ANOMALIES})


def by_level(run: Run) -> pd.DataFrame:
    """How often the first read after an own write missed it, for each level of commits, and how soon it came."""
    rows = {
        (row.scenario, row.policy, row.level): {
            "first reads": whole(row.reads),
            "pause before them, ms": number(row.pause_ms),
            "missed the write": _rate(row, row.missed, row.reads) if row.missed else NONE,
        }
        for row in each(first_reads(run))
    }
    if not rows:
        return instead("first reads", "not counted in this run")
    return Words(pd.DataFrame.from_dict(rows, orient="index"))


def behind(run: Run) -> pd.DataFrame:
    """By how many versions, and by how long, reads were too old, in every scenario."""
    levels = {(row.scenario, row.policy): row.levels for row in each(anomalies(run))}
    rows = {
        (row.scenario, row.policy): {
            _LEVEL: levels[row.scenario, row.policy],
            "stale reads": digits.percent(row.share) if row.share else NONE,
            "versions behind, median": whole(row.versions_p50),
            "versions behind, p99": whole(row.versions_p99),
            "ms behind, median": number(row.ms_p50),
            "ms behind, p99": number(row.ms_p99),
            "ms behind, longest": number(row.ms_worst),
        }
        for row in each(staleness(run))
    }
    return Words(pd.DataFrame.from_dict(rows, orient="index"))


def promises(run: Run) -> pd.DataFrame:
    """Which anomalies each policy rules out, and whether it did."""

    def of_policy(_: Any, seen: dict[str, Any]) -> dict[str, str]:
        ruled_out = [row for row in seen.values() if row.ruled_out]
        return {
            "rules out": _list(row.anomaly for row in ruled_out),
            "seen anyway": _list(row.anomaly for row in ruled_out if row.verdict == "seen"),
            "too few operations to tell": _list(row.anomaly for row in ruled_out if row.verdict == "unknown"),
            "seen, and not ruled out": _list(
                row.anomaly for row in seen.values() if row.verdict == "seen" and not row.ruled_out
            ),
        }

    return _by_policy(run, of_policy)


@dataclass(frozen=True)
class Guess:
    """Under which policies somebody expected an anomaly, by a parameter `expect_…`, and where it was seen.

    To name a policy that allows an anomaly is not wrong, even if none was seen.
    """

    what: str
    policies: Sequence[str]
    expected: frozenset[str]
    found: frozenset[str]
    unknown: frozenset[str]
    """Too few operations to tell."""
    ruled_out: frozenset[str]
    """Policies that promise that there is none."""

    @property
    def is_known(self) -> bool:
        """Whether the run tells anything of this anomaly, under any policy."""
        return len(self.unknown) < len(self.policies)

    @property
    def missed(self) -> frozenset[str]:
        return self.found - self.expected

    @property
    def false(self) -> frozenset[str]:
        return (self.expected & self.ruled_out) - self.found


def guesses(run: Run) -> list[Guess]:
    """One for each anomaly, in the first scenario; empty if no parameter `expect_…` names a policy."""
    if not any(run.parameters.get(names.expectation(anomaly)) for anomaly in ANOMALIES):
        return []
    every = first_scenario(anomalies(run))
    made = []
    for anomaly in ANOMALIES:
        group = every[every["anomaly"] == anomaly]
        words = str(run.parameters.get(names.expectation(anomaly), ""))
        policies = list(group["policy"])
        expected = frozenset(word.strip() for word in words.split(",")) & set(policies)
        found, unknown = (frozenset(group["policy"][group["verdict"] == verdict]) for verdict in ("seen", "unknown"))
        ruled_out = frozenset(p for p in group["policy"][group["ruled_out"]] if not depends_on_replicas(p, anomaly))
        made.append(Guess(WORDS[anomaly], policies, expected, found, unknown, ruled_out))
    return made


def expectations(run: Run) -> pd.DataFrame:
    """`guesses` to read."""
    rows = {}
    for guess in guesses(run):
        columns = {
            "you expected it with": guess.expected,
            "it was seen with": guess.found,
            "unknown for": guess.unknown,
            "you left out": guess.missed,
            "you named, but it rules that out": guess.false,
        }
        rows[guess.what] = {
            title: _list(policy for policy in guess.policies if policy in some) for title, some in columns.items()
        }
    if not rows:
        rows = {"no guess": {"you expected it with": "no parameter expect_… of this run names a policy"}}
    return Words(pd.DataFrame.from_dict(rows, orient="index"))


def standstills(run: Run) -> pd.DataFrame:
    """The longest time without a commit, and without a session's read, while something was disturbed."""
    rows = {
        (scenario, policy): {
            "cause": str(group["cause"].iloc[0]),
            "lasted, s": number(group["disturbed_s"].max()),
            "no commit for, s": number(group["commits_s"].max()) if group["commits_s"].any() else NONE,
            "no session read for, s": number(group["reads_s"].max()) if group["reads_s"].any() else NONE,
        }
        for (scenario, policy), group in stalls(run).groupby(["scenario", "policy"], sort=False)
    }
    nothing = {"steady": {"cause": "nothing was disturbed"}}
    return Words(pd.DataFrame.from_dict(rows or nothing, orient="index"))


def examples(run: Run) -> pd.DataFrame:
    """The operations of the worst example of each anomaly that was seen."""
    told = {WORDS[anomaly]: witness(found) for anomaly in ANOMALIES if (found := worst(run, anomaly))}
    return Words(pd.concat(told).droplevel(1)) if told else witness(None)


def witness(found: Witness | None) -> pd.DataFrame:
    """The operations of an example, in order of time: who did what, where, and which commits they saw."""
    if found is None:
        return Words(pd.DataFrame({"who": ["this was never seen"]}))
    begins = min(moment.start_ns for moment in found.moments)
    rows = [
        {
            "who": moment.who,
            "did": moment.did,
            "node": moment.node,
            "register: version": ", ".join(f"{register}: {version}" for register, version in moment.versions.items()),
            "saw": ", ".join(f"{commit} {'yes' if there else 'no'}" for commit, there in found.seen(moment).items())
            if moment.did == "read"
            else f"commit {', '.join(found.seen(moment))}",
            "from, ms": f"{(moment.start_ns - begins) / 1e6:.2f}",
            "to, ms": f"{(moment.end_ns - begins) / 1e6:.2f}",
        }
        for moment in found.moments
    ]
    return Words(pd.DataFrame(rows))


def _by_policy(
    run: Run, words: Callable[[Any, dict[str, Any]], dict[str, str]], only: str | None = None
) -> pd.DataFrame:
    """One row per policy; with several scenarios per scenario and policy, unless one of them is asked for.

    `words` gets the row of `costs`, and those of `anomalies` by the anomaly.
    """
    every, rows = anomalies(run), {}
    several = only is None and every["scenario"].nunique() > 1
    for row in each(costs(run)):
        if only in (None, row.scenario):
            mine = every[(every["scenario"] == row.scenario) & (every["policy"] == row.policy)]
            seen = {found.anomaly: found for found in each(mine)}
            level = {_LEVEL: mine["levels"].iloc[0]}
            rows[(row.scenario, row.policy) if several else row.policy] = level | words(row, seen)
    return Words(pd.DataFrame.from_dict(rows, orient="index"))


def _short(row: Any) -> str:
    return digits.percent(row.share) if row.verdict == "seen" else NONE if row.verdict == "absent" else UNKNOWN


def _in_full(row: Any) -> str:
    if row.verdict == "seen":
        return _rate(row, row.count, row.chances)
    if not row.chances:
        return f"{UNKNOWN} (nothing could show it)"
    if row.verdict == "unknown":
        return f"unknown: none in {row.chances:,}, {row.more:,} more needed"
    return f"none in {row.chances:,} (below {digits.percent(row.high, math.ceil)})"


def _rate(row: Any, found: int, of: int) -> str:
    """`1.9 % (1.3 … 2.8 %)`; the count where the lower limit is next to nothing: `2 in 90,000 (below 0.02 %)`."""
    if math.isnan(row.low):
        return digits.percent(row.share)
    limits = digits.value_range(100 * row.low, 100 * row.high)
    if limits.startswith("below"):
        return f"{found:,} in {of:,} ({limits} %)"
    is_narrow = row.high - row.low <= row.high / 10  # then its limits have three digits
    return f"{digits.figure(100 * row.share, 3 if is_narrow else 2)} % ({limits} %)"


def _with_limits(row: Any, name: str) -> str:
    limits = span(getattr(row, f"{name}_low"), getattr(row, f"{name}_high"))
    return number(getattr(row, name)) + (f" ({limits})" if limits != UNKNOWN else "")


def _list(words: Any) -> str:
    return ", ".join(WORDS.get(word, word) for word in words) or NONE
