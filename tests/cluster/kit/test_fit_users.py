"""`labkit.fit_users` and the explanations of failed loads, on real backends that fail in known ways."""

import contextlib
import itertools
import queue
import time

import psycopg
import pytest
from fixtures.route_backend import limit_concurrency, serve_routes

import labkit
from labkit.errors import Declined
from labkit.kit.backend import failed_requests, user_fitting

pytestmark = pytest.mark.usefixtures("lab_data")


@pytest.fixture(scope="module")
def stack():
    with labkit.cluster(replicas=0, settings={"max_connections": "30"}) as cluster:
        yield cluster


@pytest.fixture
def backend():
    with serve_routes() as running:
        yield running


def test_users_that_cause_failures_are_refused_with_a_number_that_fits(stack, backend):
    search = backend.define_read("search-users", limit_concurrency(8, 503))
    with pytest.raises(Declined, match=r"(?s)search-users failed with 16 users \(status 503.*vus = 4,.*allow_overload"):
        labkit.fit_users(stack, search, 16, duration_s=0.5)
    assert not labkit.load_test(stack, search, vus=4, duration_s=0.5, warmup_s=0).table().errors.any()


def test_status_400_for_refused_connections_is_an_overload_that_can_be_allowed(stack, backend):
    url = stack.primary().url

    def query_without_pool():
        try:
            with psycopg.connect(url):
                return time.sleep(0.5)
        except psycopg.OperationalError:
            time.sleep(0.5)  # Each refused connection costs the server a process.
            return 400

    read = backend.define_read("get-user", query_without_pool)
    with pytest.raises(Declined, match=r"(?s)status 400.*allow_overload"):
        labkit.fit_users(stack, read, 64, duration_s=0.5)
    failed_requests.check_requests(labkit.load_test(stack, read, vus=64, duration_s=1))


def test_a_load_with_some_404_responses_gets_a_number_of_users(stack, backend):
    statuses = itertools.cycle([200, 200, 200, 404])
    read = backend.define_read("get-user", lambda: time.sleep(0.02) or next(statuses))
    with pytest.raises(labkit.BadInput, match=r"(?s)status 404.*vus = [12],"):
        failed_requests.check_requests(labkit.load_test(stack, read, vus=4, duration_s=1, warmup_s=0))


def test_401_responses_that_begin_during_a_load_are_explained_by_the_token(stack, backend):
    statuses = iter([200] * 2)
    read = backend.define_read("get-user", lambda: time.sleep(0.02) or next(statuses, 401))
    with pytest.raises(labkit.BadInput, match=r"probably expired, about \d+ s after the login"):
        failed_requests.check_requests(labkit.load_test(stack, read, vus=1, duration_s=1, warmup_s=0))


@contextlib.contextmanager
def serve_pooled_read(node, pool_size):
    """Yield a read of a backend whose pool grows on demand, and which fails without a connection."""
    slots = queue.LifoQueue()
    for _ in range(pool_size):
        slots.put(None)

    def respond():
        connection = slots.get()
        try:
            connection = connection or connections.enter_context(psycopg.connect(node.url, autocommit=True))
            return time.sleep(0.05)
        except psycopg.OperationalError:
            return 500
        finally:
            slots.put(connection)

    with contextlib.ExitStack() as connections, serve_routes() as backend:
        yield backend.define_read("get-user", respond)


@pytest.mark.parametrize(("pool_size", "fits"), [(8, True), (18, False)])
def test_pools_that_exceed_max_connections_only_together_are_refused(stack, pool_size, fits):
    primary = stack.primary()
    with serve_pooled_read(primary, pool_size) as first, serve_pooled_read(primary, pool_size) as second:
        user_fitting._check_connection_limit(stack, [first], 100)
        with contextlib.nullcontext() if fits else pytest.raises(Declined, match="max_connections is 30"):
            labkit.fit_users(stack, [first, second], 20, duration_s=0.5)
