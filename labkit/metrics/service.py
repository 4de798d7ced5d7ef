"""The probe that reads what the HTTP service says of its pools of connections."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import socket
from collections.abc import Callable, Iterator
from urllib.parse import urlsplit

from prometheus_client.parser import text_string_to_metric_families

from labkit.errors import ClusterError
from labkit.metrics.probe import Probe, Reading

METRICS = {
    "labkit_pool_size": "pool_size",
    "labkit_pool_in_use": "pool_in_use",
    "labkit_pool_idle": "pool_idle",
    "labkit_pool_waiting": "pool_waiting",
    "labkit_pool_opened_total": "pool_opened_total",
    "labkit_pool_acquire_seconds_sum": "pool_acquire_seconds_total",
    "labkit_pool_acquire_seconds_count": "pool_acquires_total",
    "labkit_query_seconds_sum": "query_seconds_total",
    "labkit_query_seconds_count": "queries_total",
}
"""The service's name of a metric -> its name in the samples."""

_PATIENCE_S = 2.0


class ServiceProbe(Probe):
    """The pools of the service at `url()`, each as a metric of the database node that it leads to.

    `url` is asked at every reading, so that it may name another service from then on; empty: there is none now, which
    is no failure and gives no readings.
    """

    node, name = "service", "pools"

    def __init__(self, url: Callable[[], str]) -> None:
        self._url = url
        self._place = ""
        self._connection: http.client.HTTPConnection | None = None

    async def read(self) -> list[Reading]:
        """Raises ClusterError, OSError."""
        place = urlsplit(self._url()).netloc
        if place != self._place:
            self.close()
            self._place = place
        # In a thread: the service may be slow to answer while it is under load, and other probes are not to wait.
        return await asyncio.to_thread(lambda: list(self._readings())) if place else []

    def close(self) -> None:
        """A reading that is under way ends at once."""
        connection, self._connection = self._connection, None
        if connection is not None:
            if connection.sock is not None:
                with contextlib.suppress(OSError):
                    connection.sock.shutdown(socket.SHUT_RDWR)
            connection.close()

    def _readings(self) -> Iterator[Reading]:
        said = self._ask()
        # Buckets are most of it, and samples have no use for them.
        lines = [line for line in said.splitlines() if line.partition("{")[0] in METRICS]
        for family in text_string_to_metric_families("\n".join([*lines, ""])):
            for sample in family.samples:
                yield sample.labels["node"], METRICS[sample.name], sample.value

    def _ask(self) -> str:
        connection = self._connection or http.client.HTTPConnection(self._place, timeout=_PATIENCE_S)
        self._connection = connection
        try:
            connection.request("GET", "/metrics")
            answer = connection.getresponse()
            text = answer.read().decode()
        except (http.client.HTTPException, OSError) as error:
            connection.close()  # the next reading opens it again
            raise ClusterError(f"the service at {self._place} does not report its state: {error!r}") from error
        if answer.status != 200:
            raise ClusterError(f"the service at {self._place} answered with status {answer.status}")
        return text
