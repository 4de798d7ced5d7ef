"""Measures a backend's throughput and failed requests with a short closed loop, which is not stored as a run.

The result must describe the backend, not labkit. As in a load, the request is therefore compiled once, the server's
address and TLS settings are looked up once, each user keeps its connection alive, and a response is judged only by
its status and `expect_body`.
"""

import contextlib
import itertools
import random
import socket
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from labkit._internal.open_files import raise_open_file_limit
from labkit.errors import LabkitError
from labkit.kit.http_api import ApiRequest
from labkit.loadgen.generator.http import BlockingHttpConnection
from labkit.loadgen.http_api.responses import contains_text, decompress_body
from labkit.loadgen.http_api.workload import choose_first_unique_number

NO_RESPONSE = 0  # in place of a status
_TIMEOUT_S = 30.0


@dataclass(frozen=True)
class Probe:
    """The result of a probe. The throughput counts all responses, and `failures` counts failed requests by status."""

    users: int
    requests_per_s: float
    requests: int
    failures: Counter[int]

    @property
    def failed_share(self) -> float:
        return self.failures.total() / self.requests

    @property
    def failure_status(self) -> int:
        """The most common status of the failed requests, of which there must be one."""
        return self.failures.most_common(1)[0][0]


def run_probe(request: ApiRequest, users: int, duration_s: float) -> Probe:
    """Send a request in a closed loop. Each user sends at least one, and stops if it gets no response."""
    raise_open_file_limit()  # Each user has a socket.
    try:
        client = _ProbeClient(request)
    except LabkitError, OSError:
        return Probe(users, 0.0, users, Counter({NO_RESPONSE: users}))
    start = client.run_users(users, duration_s)
    times = client.response_times
    # Both rates are lower bounds. The first is too low if one user finishes late, as after a dropped SYN. The second is
    # too low if a response takes about as long as the probe.
    overall_rate = len(times) / (time.monotonic() - start)
    rate_until_deadline = sum(each <= start + duration_s for each in times) / duration_s if duration_s > 0 else 0.0
    failures = Counter(client.failure_statuses)
    return Probe(users, max(overall_rate, rate_until_deadline), len(times) + failures[NO_RESPONSE], failures)


class _ProbeClient:
    """The state that all users of a probe share. The constructor raises BadInput if the server cannot be reached."""

    def __init__(self, request: ApiRequest) -> None:
        origin = request.api.origin
        self.response_times: list[float] = []
        self.failure_statuses: list[int] = []
        self._request = request.prepare_for_load()
        self._started, self._deadline = threading.Event(), 0.0
        self._numbers = itertools.count(choose_first_unique_number())
        with origin.connect() as sock:  # In a container, this queries the Docker engine for the address.
            self._family, self._address = sock.family, sock.getpeername()
        self._host, self._tls = origin.host, origin.create_tls_context()

    def run_users(self, users: int, duration_s: float) -> float:
        """Run the users, and return the monotonic time of their start.

        They start together, because the first ones could otherwise finish before the last thread exists.
        """
        with ThreadPoolExecutor(users) as pool:
            try:
                running = [pool.submit(self._run_user) for _ in range(users)]
                start = time.monotonic()
                self._deadline = start + duration_s
            finally:
                self._started.set()
            for user in running:
                user.result()
        return start

    def _run_user(self) -> None:
        """Send requests until the deadline, but at least one."""
        self._started.wait()
        try:
            self._use_connection()
            while time.monotonic() < self._deadline:
                self._use_connection()
        except OSError:
            self.failure_statuses.append(NO_RESPONSE)

    def _use_connection(self) -> None:
        """Send requests on a new connection until the deadline or its end.

        Raises OSError if the first one gets no response, or if a later one times out.
        """
        with contextlib.ExitStack() as cleanup:
            connection = self._connect()
            cleanup.callback(connection.disconnect)
            self._send_request(connection)
            try:
                while connection.is_reusable and time.monotonic() < self._deadline:
                    self._send_request(connection)
            except OSError as error:
                if isinstance(error, TimeoutError):  # Otherwise the server has closed a keep-alive connection.
                    raise

    def _connect(self) -> BlockingHttpConnection:
        with contextlib.ExitStack() as on_failure:
            sock = on_failure.enter_context(socket.socket(self._family))
            sock.settimeout(_TIMEOUT_S)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.connect(self._address)
            if self._tls:
                sock = self._tls.wrap_socket(sock, server_hostname=self._host)
            on_failure.pop_all()
        return BlockingHttpConnection(sock)

    def _send_request(self, connection: BlockingHttpConnection) -> None:
        """Send the request with a random row, and record its response. Raises OSError."""
        request = self._request
        rows, numbers = [random.randrange(request.template.row_count)], [b"%d" % next(self._numbers)]
        status, _, body = connection.fetch_response(request.template.render(rows, numbers)[0], _TIMEOUT_S)
        self.response_times.append(time.monotonic())
        is_expected = status in request.expected_statuses
        if is_expected and request.expected_text is not None:
            is_expected = contains_text(decompress_body(body), request.expected_text.render(rows, numbers)[0])
        if not is_expected:
            self.failure_statuses.append(status)
