"""Insert workloads. The client generates the keys, so that every acknowledged row can be looked up afterwards."""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

from labkit._internal import names
from labkit.loadgen.workloads.base import INT8_OID, TEXT_OID, Parameters, ResultCheck, Rng


@dataclass(frozen=True)
class AppendRowsWorkload:
    """A workload that inserts `rows_per_tx` rows per transaction, with consecutive keys that are never reused.

    The table deliberately has no unique index, so that a row that was written twice can be detected.
    """

    rows_per_tx: int = 1
    payload_bytes: int = 64
    first_key: int = 0
    table: str = "appended"
    name: ClassVar[str] = names.APPEND_ROWS
    writes: ClassVar[bool] = True
    types: ClassVar[tuple[int, ...]] = (INT8_OID, TEXT_OID)

    @property
    def create_table_statements(self) -> list[str]:
        """The statements that recreate the table, empty."""
        return [
            f"DROP TABLE IF EXISTS {self.table}",
            f"CREATE TABLE {self.table} (key bigint NOT NULL, payload text NOT NULL)",
        ]

    @property
    def statement(self) -> str:
        if self.rows_per_tx == 1:
            return f"INSERT INTO {self.table} (key, payload) VALUES ($1, $2)"
        last = self.rows_per_tx - 1
        return f"INSERT INTO {self.table} (key, payload) SELECT $1 + i, $2 FROM generate_series(0, {last}) AS i"

    def generate_requests(self, rng: Rng) -> Iterator[Parameters]:
        payload = rng.bytes(self.payload_bytes).hex()[: self.payload_bytes].encode()
        for key in itertools.count(self.first_key, self.rows_per_tx):
            yield [key.to_bytes(8, "big"), payload]

    def make_result_checker(self) -> ResultCheck:
        expected_rows = self.rows_per_tx
        return lambda result, _parameters: result.command_tuples == expected_rows

    def list_expected_keys(self, requests: list[Parameters]) -> list[bytes]:
        """Return no key for any request, because an insert returns no rows."""
        return [b""] * len(requests)


@dataclass(frozen=True)
class InsertWorkload(AppendRowsWorkload):
    """The workload `insert`. All load tests share one table, whose column `load` names the run that wrote each row."""

    table: str = "labkit_inserts"
    load: str = ""
    name: ClassVar[str] = names.INSERT
    list_expected_keys = AppendRowsWorkload.list_expected_keys  # an inherited one would be ignored

    @property
    def create_table_statements(self) -> list[str]:
        return [f"CREATE TABLE {self.table} (load text NOT NULL, key bigint NOT NULL, payload text NOT NULL)"]

    @property
    def statement(self) -> str:
        start = f"INSERT INTO {self.table} (load, key, payload)"
        if self.rows_per_tx == 1:
            return f"{start} VALUES ('{self.load}', $1, $2)"
        return f"{start} SELECT '{self.load}', $1 + i, $2 FROM generate_series(0, {self.rows_per_tx - 1}) AS i"
