"""When the audit may assume that every commit of a load waited for a replica."""

from types import SimpleNamespace

import pytest

from labkit.kit.replica_guarantee import was_synchronous_throughout
from labkit.results.schema.events import UserOperation

QUORUM = {"synchronous_standby_names": "ANY 1 (pg2, pg3)", "synchronous_commit": "on"}


def is_guaranteed(settings=QUORUM, verb="kill", arguments=None, changes=()):
    operation = UserOperation(what=verb, verb=verb, arguments=arguments or {}, at_ns=1, t_ns=2)
    record = SimpleNamespace(nodes=[SimpleNamespace(name="pg1", settings=settings)], setting_changes=changes)
    return was_synchronous_throughout(SimpleNamespace(record=record, _events_of=lambda _kind: [operation]), "pg1")


def test_a_quorum_that_stays_in_force_is_a_guarantee():
    assert is_guaranteed()


@pytest.mark.parametrize(
    "history",
    [
        {"settings": QUORUM | {"synchronous_standby_names": ""}},
        {"settings": QUORUM | {"synchronous_commit": "local"}},
        {"verb": "synchronous"},
        {"verb": "switchover"},
        {"verb": "configure", "arguments": {"synchronous_commit": "local"}},
        {"changes": [SimpleNamespace(node="pg1", name="synchronous_standby_names")]},
    ],
)
def test_commits_that_may_have_been_asynchronous_for_a_while_have_no_guarantee(history):
    assert not is_guaranteed(**history)
