"""`labkit.fit_users` on modelled backends, whose probes have exact results."""

import re
from collections import Counter
from dataclasses import dataclass
from math import inf
from unittest.mock import Mock

import pytest

import labkit
from labkit.errors import Declined
from labkit.kit.backend import capacity, user_fitting, waiting
from labkit.kit.backend.probe import Probe

STACK = Mock(labkit.Cluster, nodes=[])


@dataclass
class Model:
    """A route that serves up to `capacity_per_s`, and responds with `status` to the users beyond `max_users`."""

    capacity_per_s: float = inf
    latency_s: float = 0.01
    max_users: float = inf
    status: int = 503

    def probe(self, users):
        failures = Counter({self.status: 10 * max(0, users - self.max_users)})
        return Probe(users, min(self.capacity_per_s, users / self.latency_s), 10 * users, +failures)


@pytest.fixture
def define_read(monkeypatch):
    """Return a function that defines a read whose probes go to a model. Nothing is sent."""
    models = {}

    def define(name, model, url="http://127.0.0.1"):
        request = labkit.http(url).get(f"/{name}", name=name)
        models[request] = model
        return request

    def run_probe(request, users, duration_s):
        del duration_s
        return models[request].probe(users)

    for module in (capacity, user_fitting):
        monkeypatch.setattr(module, "run_probe", run_probe)
    monkeypatch.setattr(waiting, "wait_for_backend", Mock())
    return define


def test_only_the_query_that_would_time_out_is_named_and_decides_the_advice(define_read):
    reads = [define_read("get-user", Model(75)), define_read("search-users", Model(15))]
    with pytest.raises(Declined, match=r"(?s)search-users would reach the timeout.*15 requests/s.*vus = 7,") as raised:
        labkit.fit_users(STACK, reads, 1000, duration_s=2)
    assert "get-user" not in str(raised.value)


def test_auto_chooses_users_that_fit_the_slower_query(define_read):
    assert labkit.fit_users(STACK, [define_read("get-user", Model(150)), define_read("search-users", Model(20))]) == 20


def test_auto_chooses_users_with_which_no_request_fails_and_says_why(define_read, monkeypatch):
    notices = []
    monkeypatch.setattr(user_fitting, "print_notice", lambda text, in_hand_in: notices.append((text, in_hand_in)))
    assert labkit.fit_users(STACK, define_read("get-user", Model(max_users=20, status=404))) == 16
    ((text, is_in_hand_in),) = notices
    assert re.search(r"vus = 16, .*get-user failed with 64 users \(status 404\)", text)
    assert is_in_hand_in


def test_a_high_latency_is_not_taken_for_a_low_capacity(define_read):
    assert labkit.fit_users(STACK, define_read("get-user", Model(latency_s=0.2)), duration_s=300) == 1000
    assert labkit.fit_users(STACK, define_read("get-user", Model(latency_s=1)), 500) == 500


def test_wrong_requests_under_load_get_a_number_that_fits_and_no_offer_to_go_on(define_read, capsys):
    search = define_read("search-users", Model(max_users=8, status=404))
    with pytest.raises(Declined, match=r"(?s)search-users failed with 16 users \(status 404.*vus = 4,") as raised:
        labkit.fit_users(STACK, search, 16)
    assert "allow_overload" not in str(raised.value)
    assert labkit.fit_users(STACK, search, 4) == 4
    assert "Warning" not in capsys.readouterr().out


def test_an_allowed_overload_gets_a_warning(define_read, capsys):
    assert labkit.fit_users(STACK, define_read("search-users", Model(max_users=8)), 16, allow_overload=True) == 16
    assert "Warning: 16 users would overload" in capsys.readouterr().out


def test_the_advice_fits_the_weaker_of_two_backends(define_read, monkeypatch):
    monkeypatch.setattr(user_fitting, "_check_connection_limit", Mock())
    weaker = define_read("get-user", Model(max_users=2))
    stronger = define_read("get-user", Model(max_users=8), "http://127.0.0.1:81")
    with pytest.raises(Declined, match="vus = 1,"):
        labkit.fit_users(STACK, [weaker, stronger], 16)


def test_failures_that_one_user_also_gets_are_no_overload(define_read):
    assert labkit.fit_users(STACK, define_read("get-user", Model(max_users=0, status=500)), 64) == 64


def test_a_token_that_expires_during_the_probes_is_no_overload(define_read):
    valid, expired = Model(), Model(max_users=0, status=401)
    model = Mock(probe=Mock(side_effect=[valid.probe(4), expired.probe(16), expired.probe(1)]))
    assert capacity.find_user_limit(define_read("get-user", model), 64, 20) is None


@pytest.mark.parametrize(("requests_per_s", "users"), [(0.1, 1), (1, 5), (4, 8), (627, 600)])
def test_fitting_users_wait_a_second_in_a_load_of_20_s_but_can_keep_two_replicas_busy(requests_per_s, users):
    assert capacity.suggest_users(requests_per_s, 20) == users
