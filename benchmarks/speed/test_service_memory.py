"""The HTTP service's memory while clients send requests and read no response."""

import psutil
from cluster.loadgen import test_service_clients as clients
from fixtures.http_service import spec_for

from labkit.loadgen.service import run_service


def test_clients_that_do_not_read_cost_less_than_60_mb(served):
    with run_service(spec_for([served.primary()], client_timeout_s=1.0, max_clients=clients.CLIENTS)) as service:
        process = psutil.Process(service.pid)
        before = process.memory_info().rss
        clients.test_stalled_and_disconnected_clients_leak_no_connections(service, process)
        assert process.memory_info().rss - before < 60_000_000
