"""The probe that reads connection pool metrics from the HTTP service's /metrics endpoint."""

import asyncio
import contextlib
import http.client
import socket
from collections.abc import Callable, Iterator
from urllib.parse import urlsplit

from prometheus_client.parser import text_string_to_metric_families

from labkit.errors import ClusterError
from labkit.metrics.probe import Probe, Reading

SAMPLE_NAME_BY_PROMETHEUS_METRIC = {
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
"""Prometheus metric name -> its name in the run's samples."""

_TIMEOUT_S = 2.0


class ServicePoolProbe(Probe):
    """A probe of the service's connection pools. Each pool is reported under the database node that it connects to.

    `url` is called at every reading, so the service can change during a run. An empty URL means that no service is
    running, which gives no readings and is not a failure.
    """

    node, name = "service", "pools"

    def __init__(self, url: Callable[[], str]) -> None:
        self._url = url
        self._address = ""
        self._connection: http.client.HTTPConnection | None = None

    async def read(self) -> list[Reading]:
        """Return the current pool metrics. Raises ClusterError, OSError."""
        address = urlsplit(self._url()).netloc
        if address != self._address:
            self.close()
            self._address = address
        # Use a thread: the service may respond slowly under load, and must not block the other probes.
        return await asyncio.to_thread(lambda: list(self._read_pool_metrics())) if address else []

    def close(self) -> None:
        """Close the connection, aborting any request in flight."""
        connection, self._connection = self._connection, None
        if connection is not None:
            if connection.sock is not None:
                with contextlib.suppress(OSError):
                    connection.sock.shutdown(socket.SHUT_RDWR)
            connection.close()

    def _read_pool_metrics(self) -> Iterator[Reading]:
        text = self._fetch_metrics()
        # Skip the histogram buckets, which make up most of the text and are not sampled.
        lines = [line for line in text.splitlines() if line.partition("{")[0] in SAMPLE_NAME_BY_PROMETHEUS_METRIC]
        for family in text_string_to_metric_families("\n".join([*lines, ""])):
            for sample in family.samples:
                yield sample.labels["node"], SAMPLE_NAME_BY_PROMETHEUS_METRIC[sample.name], sample.value

    def _fetch_metrics(self) -> str:
        connection = self._connection or http.client.HTTPConnection(self._address, timeout=_TIMEOUT_S)
        self._connection = connection
        try:
            connection.request("GET", "/metrics")
            response = connection.getresponse()
            text = response.read().decode()
        except (http.client.HTTPException, OSError) as error:
            connection.close()  # the next reading opens it again
            raise ClusterError(f"cannot read metrics from the service at {self._address}: {error!r}") from error
        if response.status != 200:
            raise ClusterError(f"the service at {self._address} responded with status {response.status}")
        return text
