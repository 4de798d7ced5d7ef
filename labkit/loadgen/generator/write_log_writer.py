"""Logs each write transaction in a client-side file: once before it is sent (the intent), then with its outcome.

A connection has at most one transaction in flight, and the transaction's key is the request's first parameter.
"""

from labkit.errors import BadInput
from labkit.loadgen.generator import records
from labkit.loadgen.generator.connections import ConnectionSlot
from labkit.loadgen.generator.postgres import PostgresConnection
from labkit.loadgen.generator.proxied_writers import ProxiedConnection, ServerIdentifier
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.results.client_write_log import FAIL, OK, UNKNOWN, WARNED, WriteLogCost, WriteLogFile

_OUTCOMES = {records.OK: OK, records.FAIL: FAIL, records.UNKNOWN: UNKNOWN}


class WriteLogWriter:
    """Logs each write transaction of a load on the client: first the intent to send it, then its outcome."""

    def __init__(self, write_log: WriteLogFile, rows: int) -> None:
        self._write_log, self._rows = write_log, rows

    def record_intent(self, slot: ConnectionSlot, now: int) -> None:
        """Record that a connection's transaction is about to be sent. Call this just before sending it."""
        slot.warning = ""
        self._write_log.record_intent(_get_transaction_key(slot), self._rows, slot.node, now)

    def record_acknowledged(self, slot: ConnectionSlot, now: int) -> None:
        self._write_log.record_outcome(_get_transaction_key(slot), self._rows, slot.node, now, OK)

    def record_failure(self, slot: ConnectionSlot, now: int, outcome: int, sqlstate: str) -> None:
        """Log a transaction that failed or has an unknown outcome. A commit with a warning is logged as WARNED."""
        write_log_outcome = WARNED if sqlstate == records.COMMIT_WARNING else _OUTCOMES[outcome]
        self._write_log.record_outcome(
            _get_transaction_key(slot), self._rows, slot.node, now, write_log_outcome, sqlstate
        )

    def take_cost(self) -> WriteLogCost:
        return self._write_log.take_cost()

    def close(self) -> None:
        self._write_log.close()


class ProxiedWriteLogWriter(WriteLogWriter):
    """The write log for clients behind a proxy, where only the response reveals which server was reached."""

    _servers: ServerIdentifier | None = None

    def record_intent(self, slot: ConnectionSlot, now: int) -> None:
        assert isinstance(slot, ProxiedConnection)
        self._servers, slot.node = slot.servers, slot.servers.unknown
        super().record_intent(slot, now)

    def record_acknowledged(self, slot: ConnectionSlot, now: int) -> None:
        assert isinstance(slot, ProxiedConnection)
        key = _get_transaction_key(slot)
        slot.servers.identify(
            slot.server_start_time, lambda node: self._write_log.record_outcome(key, self._rows, node, now, OK)
        )

    def close(self) -> None:
        if self._servers is not None:
            self._servers.close()
        super().close()


def open_write_log(spec: LoadSpec) -> WriteLogWriter | None:
    """Open the client-side log of a load's write transactions, or return None if it has none. Raises BadInput."""
    if spec.write_log is None:
        return None
    if not isinstance(spec.workload, AppendRowsWorkload):
        raise BadInput(f"a write log needs rows with client-generated keys; workload {spec.workload.name} has none")
    write_log = WriteLogFile(spec.write_log, [t.name for t in spec.targets], spec.epoch_ns, spec.write_log_transactions)
    writer_class = ProxiedWriteLogWriter if spec.clients and spec.clients.balancer_conninfo else WriteLogWriter
    return writer_class(write_log, spec.workload.rows_per_tx)


def _get_transaction_key(slot: ConnectionSlot) -> int:
    assert isinstance(slot, PostgresConnection)
    return int.from_bytes(slot.workload_parameters[0], "big")
