"""An operation's marker is at the moment of its effect, however long labkit needs to prepare it."""

import time
from collections import Counter

import pytest

import labkit
from labkit import frames
from labkit._internal.faults import NODE_FAULTS
from labkit.analysis.frames.operation_effects import count_explained_errors
from labkit.clusters.system import processes
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput
from labkit.results.schema.events import UserOperation


def test_writes_are_acknowledged_until_each_fault_marker_and_not_after_it(make_cluster, monkeypatch):
    cluster = make_cluster(replicas=1)
    primary, replica = cluster.nodes
    cluster.synchronous("ANY", 1)
    list_process_tree, prepared_ns = processes.list_process_tree, []

    def wait_for_rows():
        with primary.connect() as connection:
            query = "SELECT FROM labkit_inserts"
            before = connection.execute(query).rowcount
            wait_until(lambda: connection.execute(query).rowcount > before + 5, 30, "new rows")

    def list_slowly(process):
        time.sleep(0.2)
        prepared_ns.append(time.monotonic_ns())
        return list_process_tree(process)

    monkeypatch.setattr(processes, "list_process_tree", list_slowly)
    with labkit.background_load(cluster, "insert", on=primary, vus=1, think_s=0.005) as writes:
        for fault, repair in ((replica.freeze, replica.resume), (replica.stop, replica.start)):
            wait_for_rows()
            fault()
            repair()
        wait_for_rows()
        cluster.partition(replica)
        cluster.heal(replica)
        wait_for_rows()
        primary.kill()
    faults = frames.faults(writes.run)
    second = dict(zip(faults.what.str.split().str[0], faults.second, strict=True))
    ok = writes.run.requests().query("outcome == 'ok'")
    acknowledged_s = ok.second + ok.latency_ms / 1e3
    # A signal takes a moment to arrive, in which the only user may complete a commit or two.
    for fault, repair in (("freeze", "resume"), ("partition", "heal")):
        assert (ok.second.gt(second[fault]) & acknowledged_s.lt(second[repair])).sum() <= 5, fault
    assert ok.second.gt(second["kill"]).sum() <= 1
    for event in writes.run._events_of(UserOperation):
        if event.what.split()[0] in ("freeze", "resume", "stop", "kill"):
            last_listing_ns = max(at for at in prepared_ns if at < writes.run.epoch_ns + event.t_ns)
            assert writes.run.epoch_ns + event.at_ns >= last_listing_ns, event.what


@pytest.mark.quick
def test_every_declared_fault_is_injected_healed_and_marked(make_cluster):
    cluster = make_cluster(replicas=0)
    primary, expected = cluster.primary(), []
    with pytest.raises(BadInput, match="postmaster"):
        primary.inject("unplug")
    with pytest.raises(BadInput, match="provider"):
        primary.inject("isolate")
    with labkit.background_load(cluster, "insert", on=primary, vus=1, think_s=0.02) as writes:
        for name, fault in NODE_FAULTS.items():
            if fault.capability == "Isolatable":
                continue
            primary.inject(name)
            state = "frozen" if primary.is_frozen() else "up" if primary.control.running() else "dead"
            assert state == fault.appearance.state, name
            primary.heal(name)
            assert primary.role() == "primary"
            expected += [f"{fault.operation or name} pg1", f"{fault.heal} pg1"]
    assert frames.faults(writes.run).what.tolist() == expected
    (block,) = writes.run.blocks
    assert count_explained_errors(writes.run, block) == Counter(block.sqlstates)
