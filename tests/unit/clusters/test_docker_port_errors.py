"""The remedies for a port that Docker cannot publish, on Linux and with Docker Desktop."""

import subprocess

import pytest
from docker.errors import APIError

from labkit.clusters.providers.docker import engine, own_container
from labkit.errors import ClusterError
from labkit.labs.own_stack import example_stack

RESERVED = "bind: An attempt was made to access a socket in a way forbidden by its access permissions."
TAKEN = "bind: Only one usage of each socket address (protocol/network address/port) is normally permitted."
pytestmark = pytest.mark.parametrize(
    ("message", "remedies"),
    [
        (f"Ports are not available: listen tcp 127.0.0.1:54321: {RESERVED}", 3),
        (f"ports are not available: exposing port TCP 127.0.0.1:8080 -> 0.0.0.0:0: {TAKEN}", 2),
        ("Bind for 0.0.0.0:80 failed: port is already allocated", 2),
        ("listen tcp4 127.0.0.1:8080: bind: address already in use", 2),
        ("no space left on device", 0),
    ],
)


def test_node_that_cannot_start(message, remedies):
    with pytest.raises(ClusterError) as caught, engine.translate_errors("pg1", "lab"):
        raise APIError(message, explanation=message)
    assert len(caught.value.remedies) == remedies
    assert ("netsh" in str(caught.value)) == (RESERVED in message)


def test_example_stack_that_cannot_start(message, remedies, monkeypatch):
    monkeypatch.setattr(example_stack, "_require_compose", lambda: None)
    monkeypatch.setattr(engine.Engine, "__init__", lambda _: None)
    monkeypatch.setattr(engine.Engine, "checks_health_early", False, raising=False)
    monkeypatch.setattr(own_container, "find_own_container", lambda _: None)
    monkeypatch.setattr(subprocess, "run", lambda command, **_: subprocess.CompletedProcess(command, 1, "", message))
    with pytest.raises(ClusterError) as caught:
        example_stack.compose_example("example", "up")
    assert len(caught.value.remedies) == remedies
