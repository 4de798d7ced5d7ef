"""Explains the failed requests of an HTTP load: wrong requests, an expired token, or an overloaded backend."""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass

from labkit._internal.number_formatting import (
    format_percent,
    join_with_and,
)
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.analysis import frames
from labkit.analysis.frames.observed_facts import find_refused_connections, list_run_facts
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.errors import BadInput, Declined
from labkit.kit.backend import capacity
from labkit.results.checkers.offered_load import MAX_ERROR_SHARE
from labkit.results.store import Run

FIX_REQUESTS = make_text_remedy("check that the backend runs, and correct the parameters of its requests")
_WRONG_REQUEST = re.compile(r"LK(?!408|429|499)[34]\d\d")  # The excluded statuses result from overload.
_MAX_WRONG_SHARE = 0.01
_UNAUTHORIZED = "LK401"
_PROLONG_TOKEN = make_text_remedy("make the backend's tokens last longer than one load, or lower duration_s")
_ALLOW_OVERLOAD = make_text_remedy("to go on regardless, set allow_overload = True")


def is_wrong_request(error_code: str) -> bool:
    """Return whether an error code, such as LK404, is a status that blames the request rather than the backend."""
    return bool(_WRONG_REQUEST.fullmatch(error_code))


def has_wrong_requests(run: Run) -> bool:
    """Return whether over 1 % of a load got a status such as 401 or 404 that no refused connection accounts for.

    Some backends respond with such a status to every database error, including "too many clients".
    """
    errors = frames.errors(run)
    wrong = errors.loc[[is_wrong_request(code) for code in errors["sqlstate"]], "requests"].sum()
    return bool(wrong - find_refused_connections(run).total > _MAX_WRONG_SHARE * run.table()["requests"].sum())


def check_requests(run: Run) -> None:
    """Raise BadInput if over 1 % of a load got a status such as 401 or 404. Errors from overload are a result."""
    if has_wrong_requests(run):
        errors = frames.errors(run)
        wrong = errors.loc[[is_wrong_request(code) for code in errors["sqlstate"]]]
        problems = [
            f"{row.workload}: {row.requests:,} requests got {run._live_texts.get((row.arm, row.sqlstate), row.message)}"
            for row in iter_rows(wrong)
        ]
        unauthorized = int(wrong.loc[wrong["sqlstate"] == _UNAUTHORIZED, "requests"].sum())
        if expiry := _describe_token_expiry(run, unauthorized):
            raise BadInput([*problems, expiry], subject="requests", remedy=_PROLONG_TOKEN)
        remedies = [_advise_users(capacity.suggest_fewer_users(run))] if _may_be_overloaded(run) else []
        raise BadInput(problems, subject="requests", remedy=[*remedies, FIX_REQUESTS])


def _may_be_overloaded(run: Run) -> bool:
    """Return whether most requests of several users succeeded. A backend may report any database error as 404."""
    return run.parameters.get("vus") not in (None, 1) and compute_failed_share(run) < 1 / 2


def _advise_users(users: int) -> Remedy:
    return make_text_remedy(f"set vus = {users}, and repeat all loads that you compare")


def _describe_token_expiry(run: Run, unauthorized: int) -> str:
    """Say when the token expired, if most of the 401 responses followed the last success; otherwise return ""."""
    if not unauthorized:
        return ""
    requests = run.requests()
    ended_s = requests["second"] + requests["latency_ms"] / 1000
    last_success_s = ended_s[requests["outcome"] == "ok"].max()
    if math.isnan(last_success_s):
        return "the token probably expired during the warm-up, seconds after the login"
    if (ended_s > last_success_s).sum() < unauthorized / 2:
        return ""
    measured_from_ns, _ = run.blocks[0].measured_span_ns or (0, 0)  # A run begins right after its login.
    return f"the token probably expired, about {measured_from_ns / 1e9 + last_success_s:.0f} s after the login"


@dataclass(frozen=True)
class Overload:
    """The evidence that a backend cannot serve some number of users, and the number of `users` to try instead."""

    reason: str
    users: int
    can_be_allowed: bool = True
    """Whether to suggest `allow_overload`; False if `check_requests` may refuse the load even with it."""

    def to_error(self, prefix: str = "") -> Declined:
        remedies = [_advise_users(self.users), *([_ALLOW_OVERLOAD] if self.can_be_allowed else [])]
        return Declined(prefix + self.reason, remedy=remedies)


def find_overload(runs: Mapping[str, Run]) -> Overload | None:
    """Return an Overload if over 1 % of a named read load failed. Its reason ends with the observed facts."""
    shares = {name: compute_failed_share(run) for name, run in runs.items()}
    failed = {name: share for name, share in shares.items() if share > MAX_ERROR_SHARE}
    if not failed:
        return None
    listed = join_with_and([f"{format_percent(share)} of “{name}”" for name, share in failed.items()])
    users = min(capacity.suggest_fewer_users(runs[name]) for name in failed)
    facts = _list_first_facts({name: runs[name] for name in failed})
    return Overload(". ".join([f"too many reads failed for a valid comparison: {listed}", *facts]), users)


def _list_first_facts(runs: Mapping[str, Run]) -> list[str]:
    """List each kind of observed fact from the first named load that has it."""
    phrases, seen_tags = list[str](), set[str]()
    for name, run in runs.items():
        facts = [fact for fact in list_run_facts(run) if fact.tag not in seen_tags]
        phrases += [f"{fact.phrase} (“{name}”)" if len(runs) > 1 else fact.phrase for fact in facts]
        seen_tags.update(fact.tag for fact in facts)
    return phrases


def compute_failed_share(run: Run) -> float:
    table = run.table()
    return float(table["errors"].sum() / max(1, table["requests"].sum()))
