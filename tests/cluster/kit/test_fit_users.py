"""`labkit.fit_users` and the explanations of failed loads, on backends whose capacity and latency are known."""

import contextlib
import itertools
import queue
import re
import time

import psycopg
import pytest
from fixtures.route_backend import limit_concurrency, limit_rate, serve_routes

import labkit
from labkit.errors import Declined
from labkit.kit.backend import capacity, failed_requests, user_fitting

pytestmark = pytest.mark.usefixtures("lab_data")


@pytest.fixture(scope="module")
def stack():
    with labkit.cluster(replicas=0, settings={"max_connections": "30"}) as cluster:
        yield cluster


@pytest.fixture
def backend():
    with serve_routes() as running:
        yield running


def get_advised_users(error):
    return int(re.search(r"vus = (\d+)", str(error))[1])


def test_a_slow_backend_gets_a_number_of_users_with_which_each_query_shows_its_capacity(stack, backend):
    reads = [backend.define_read("get-user", limit_rate(75)), backend.define_read("search-users", limit_rate(15))]
    with pytest.raises(Declined, match="search-users would reach the timeout") as raised:
        labkit.fit_users(stack, reads, 1000, duration_s=2)
    assert "get-user" not in str(raised.value)
    runs = [labkit.load_test(stack, read, vus=get_advised_users(raised.value), duration_s=2) for read in reads]
    assert not any(run.answer.problems for run in runs)
    assert [run.table().requests_per_s.item() for run in runs] == pytest.approx([75, 15], rel=0.2)


def test_auto_chooses_users_that_fit_the_slower_query(stack, backend):
    reads = [backend.define_read("get-user", limit_rate(150)), backend.define_read("search-users", limit_rate(20))]
    assert 4 <= labkit.fit_users(stack, reads, duration_s=2) <= 8


def test_auto_chooses_users_with_which_no_request_fails_and_says_why(backend, monkeypatch):
    notices = []
    monkeypatch.setattr(user_fitting, "print_notice", lambda text, in_hand_in: notices.append((text, in_hand_in)))
    assert user_fitting._choose_users([backend.define_read("get-user", limit_concurrency(20, 404))], 300) == 16
    ((text, is_in_hand_in),) = notices
    assert re.search(r"vus = 16, .*get-user failed with 64 users \(status 404\)", text)
    assert is_in_hand_in


def test_auto_keeps_1000_users_for_a_backend_that_only_has_a_high_latency(backend):
    assert capacity.find_auto_limit(backend.define_read("get-user", lambda: time.sleep(0.2)), 300).users == 1000


def test_a_high_latency_is_not_taken_for_a_low_capacity(backend):
    assert capacity.find_user_limit(backend.define_read("get-user", lambda: time.sleep(1)), 500, 20) is None


@pytest.mark.parametrize(("status", "can_go_on"), [(503, True), (404, False)])
def test_users_that_cause_failures_are_refused_with_a_number_that_fits(stack, backend, capsys, status, can_go_on):
    search = backend.define_read("search-users", limit_concurrency(8, status))
    with pytest.raises(Declined, match=rf"search-users failed with 16 users \(status {status}") as raised:
        labkit.fit_users(stack, search, 16, duration_s=0.5)
    assert ("allow_overload" in str(raised.value)) == can_go_on
    users = 16 if can_go_on else get_advised_users(raised.value)
    assert labkit.fit_users(stack, search, users, duration_s=0.5, allow_overload=can_go_on) == users
    assert ("Warning: 16 users would overload" in capsys.readouterr().out) == can_go_on
    assert labkit.load_test(stack, search, vus=users, duration_s=0.5).table().errors.any() == can_go_on


def test_status_400_for_refused_connections_is_an_overload_that_can_be_allowed(stack, backend):
    url = stack.primary().url

    def query_without_pool():
        try:
            with psycopg.connect(url):
                return time.sleep(0.5)
        except psycopg.OperationalError:
            return 400

    read = backend.define_read("get-user", query_without_pool)
    with pytest.raises(Declined, match=r"(?s)status 400.*allow_overload"):
        labkit.fit_users(stack, read, 64, duration_s=0.5)
    failed_requests.check_requests(labkit.load_test(stack, read, vus=64, duration_s=1))


def test_the_advice_fits_the_weaker_of_two_backends(stack, backend):
    with serve_routes() as second:
        weaker = backend.define_read("get-user", limit_concurrency(2, 503))
        stronger = second.define_read("get-user", limit_concurrency(8, 503))
        assert user_fitting._predict_overload(stack, [weaker, stronger], 16, 20).users == 1


@pytest.mark.parametrize(("successes", "status"), [(0, 500), (100, 401)], ids=["broken", "token expires"])
def test_failures_that_one_user_also_gets_are_no_overload(backend, successes, status):
    statuses = iter([200] * successes)
    read = backend.define_read("get-user", lambda: time.sleep(0.05) or next(statuses, status))
    assert capacity.find_user_limit(read, 64, 20) is None


@pytest.mark.quick
@pytest.mark.parametrize(("requests_per_s", "users"), [(0.1, 1), (1, 5), (4, 8), (627, 600)])
def test_fitting_users_wait_a_second_in_a_load_of_20_s_but_can_keep_two_replicas_busy(requests_per_s, users):
    assert capacity.suggest_users(requests_per_s, 20) == users


def test_a_load_with_some_404_responses_gets_a_number_of_users(stack, backend):
    statuses = itertools.cycle([200, 200, 200, 404])
    read = backend.define_read("get-user", lambda: time.sleep(0.02) or next(statuses))
    with pytest.raises(labkit.BadInput, match=r"(?s)status 404.*vus = [12],"):
        failed_requests.check_requests(labkit.load_test(stack, read, vus=4, duration_s=1))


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
