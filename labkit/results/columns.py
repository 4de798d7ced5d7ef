"""The columns of every table of a run, with their types. data/README.md describes them."""

from __future__ import annotations

import pyarrow as pa

from labkit.results.layout import Table

TEXT = pa.dictionary(pa.int32(), pa.string())

SCHEMAS: dict[Table, pa.Schema] = {
    "ops": pa.schema(
        {
            "block": pa.int32(),  # number of the block in run.json
            "node": TEXT,
            "start_ns": pa.int64(),  # since the run's epoch: when the user wanted to send (open loop: was due to)
            "wait_ns": pa.int64(),  # from start until a connection was free and the request left
            "latency_ns": pa.int64(),  # from start until the answer was read, so wait is part of it
            "outcome": TEXT,  # ok, fail, unknown
            "sqlstate": TEXT,  # "" when ok
            "rows": pa.int32(),
        }
    ),
    "timings": pa.schema(  # of requests to a service: all but latency_ns add up to it
        {
            "block": pa.int32(),
            "start_ns": pa.int64(),  # as in ops
            "latency_ns": pa.int64(),
            "wait_ns": pa.int64(),
            "way_in_ns": pa.int64(),  # from leaving until the service's application was called
            "handler_ns": pa.int64(),  # in the application, without what follows
            "pool_ns": pa.int64(),  # waiting for a connection to a node
            "query_ns": pa.int64(),  # waiting for the node
            "way_out_ns": pa.int64(),  # from the application's answer until it was read
        }
    ),
    "scripts": pa.schema(  # of a load of several, the rows of ops again; script: "" if the request was never sent
        {"block": pa.int32(), "script": TEXT, "start_ns": pa.int64(), "latency_ns": pa.int64(), "outcome": TEXT}
    ),
    "writes": pa.schema(
        {
            "block": pa.int32(),
            "key": pa.int64(),  # of the transaction's first row; the others follow
            "rows": pa.int32(),
            "node": TEXT,  # where it was sent
            "intent_ns": pa.int64(),  # since the run's epoch: just before it was sent
            "done_ns": pa.int64(),  # when it ended for its writer; -1 if the lab was killed before
            "outcome": TEXT,  # ok, ok-with-warning, fail, unknown
            "sqlstate": TEXT,
        }
    ),
    "survivors": pa.schema(
        {
            "block": pa.int32(),
            "node": TEXT,
            "view": TEXT,  # promoted: the new primary; other: what the other replica had; old: the dead primary's own
            "key": pa.int64(),
            "xid": pa.int64(),  # the transaction that wrote the row
        }
    ),
    "ghosts": pa.schema(  # rows that only the dead primary had
        {
            "block": pa.int32(),
            "key": pa.int64(),
            "xid": pa.int64(),
            "commit_lsn": pa.int64(),  # -1 where no commit of that transaction was read in its WAL
            "commit_utc": TEXT,
        }
    ),
    "positions": pa.schema(  # one row per answer of a node; an LSN or a timeline that it did not give is -1
        {
            "block": pa.int32(),
            "asked_ns": pa.int64(),  # since the run's epoch: just before all nodes were asked
            "t_ns": pa.int64(),  # when its answer was read
            "node": TEXT,
            "role": TEXT,  # primary, replica
            "timeline": pa.int32(),  # that a primary writes, or a replica receives
            "received": pa.int64(),  # a promoted primary goes on saying what it had received and replayed
            "replayed": pa.int64(),
            "flushed": pa.int64(),  # of a primary
            "inserted": pa.int64(),  # of a primary: the end of its WAL, in memory
            "streams": pa.int32(),  # 1 if its WAL receiver streams
            "waits_for": pa.int32(),  # of a primary: for how many replicas a commit waits
        }
    ),
    "sessions": pa.schema(  # one row per operation of a session on one register
        {
            "block": pa.int32(),
            "session": pa.int32(),
            "op": TEXT,  # write, read
            "key": pa.int32(),  # of the register
            "version": pa.int64(),  # that was written or seen, counted from 1; 0: the register was not there
            "node": TEXT,  # where it was sent
            "start_ns": pa.int64(),  # since the run's epoch: just before it was sent
            "end_ns": pa.int64(),  # its answer was read; always after start_ns
            "outcome": TEXT,  # ok, fail, unknown
            "reply_to": pa.int64(),  # of a write that answers register key - 1: the version seen there; else 0
        }
    ),
    "snapshots": pa.schema(  # one row per statement of an observer that read all shared registers
        {
            "block": pa.int32(),
            "observer": pa.int32(),
            "node": TEXT,
            "start_ns": pa.int64(),
            "end_ns": pa.int64(),
            "versions": pa.list_(pa.int32()),  # of the registers 0, 1, …; 0: it was not there
        }
    ),
    "samples": pa.schema({"t_ns": pa.int64(), "node": TEXT, "metric": TEXT, "value": pa.float64()}),
}
