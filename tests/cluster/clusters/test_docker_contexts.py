"""Which engine is used: DOCKER_HOST and docker contexts, by the SDK and by Compose alike."""

import contextlib
import os
import re
import shutil
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from fixtures.optional_programs import needs

from labkit.cli import doctor
from labkit.clusters.providers.docker.engine import Engine
from labkit.clusters.providers.docker.provider import DockerProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.errors import ProviderUnavailable

pytestmark = [needs("docker"), pytest.mark.usefixtures("docker_engine", "lab_data")]
ENGINE_SOCKET = "/var/run/docker.sock"
NAME = f"context-{os.getpid()}"


class Relay:
    """A Unix socket proxy for the engine. `agents` collects the User-Agent of every request."""

    def __init__(self, path: Path) -> None:
        self.path, self.agents = path, set[str]()
        self._listening = socket.socket(socket.AF_UNIX)
        self._listening.bind(str(path))
        self._listening.listen()
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):  # closed
            while True:
                client, _ = self._listening.accept()
                engine = socket.socket(socket.AF_UNIX)
                engine.connect(ENGINE_SOCKET)
                threading.Thread(target=self._copy, args=(client, engine, True), daemon=True).start()
                threading.Thread(target=self._copy, args=(engine, client, False), daemon=True).start()

    def _copy(self, source: socket.socket, sink: socket.socket, is_request: bool) -> None:
        with contextlib.suppress(OSError):  # either side may go at any time
            while data := source.recv(65536):
                if is_request and (found := re.search(rb"User-Agent: (\S+)", data, re.IGNORECASE)):
                    self.agents.add(found[1].decode())
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        self._listening.close()


@pytest.fixture
def relay() -> Iterator[Relay]:
    # A socket's path may have about a hundred characters: pytest's own folders are longer.
    folder = Path(tempfile.mkdtemp(prefix="lk-"))
    made = Relay(folder / "engine.sock")
    yield made
    made.close()
    shutil.rmtree(folder)


@pytest.fixture
def contexts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Point DOCKER_CONFIG at a temporary folder."""
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "docker"))
    monkeypatch.delenv("DOCKER_HOST", raising=False)
    monkeypatch.delenv("DOCKER_CONTEXT", raising=False)


def context(*words: str) -> None:
    subprocess.run(["docker", "context", *words], check=True, capture_output=True, timeout=30)


@pytest.mark.usefixtures("contexts")
def test_sdk_and_compose_both_use_the_current_docker_context(relay: Relay) -> None:
    context("create", "lab-context", "--docker", f"host=unix://{relay.path}")
    context("use", "lab-context")
    try:
        made = DockerProvider().up(ClusterSpec(name=NAME, replicas=0))
        assert made.roles() == {"pg1": "primary"}
        assert any(agent.startswith("docker-sdk-python/") for agent in relay.agents), relay.agents
        assert any(agent.lower().startswith(("compose/", "docker-client/")) for agent in relay.agents), relay.agents
        docker_check = next(check for check in doctor.run_checks() if check.name == "docker")
        assert docker_check.status == "ok"
        assert f"at unix://{relay.path} (context lab-context), Compose " in docker_check.found
    finally:
        DockerProvider().down(NAME, purge=True)


@pytest.mark.usefixtures("contexts")
def test_docker_context_variable_selects_the_engine_unless_docker_host_is_set(
    relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    context("create", "lab-context", "--docker", f"host=unix://{relay.path}")
    monkeypatch.setenv("DOCKER_CONTEXT", "lab-context")
    assert Engine().description.endswith(f"at unix://{relay.path} (context lab-context)")
    assert relay.agents
    monkeypatch.setenv("DOCKER_HOST", f"unix://{ENGINE_SOCKET}")
    assert Engine().description.endswith(f"at unix://{ENGINE_SOCKET} (DOCKER_HOST)"), "as for the docker command"


@pytest.mark.usefixtures("contexts")
def test_unreachable_missing_or_remote_context_is_refused_with_a_remedy(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    context("create", "empty", "--docker", f"host=unix://{tmp_path}/absent.sock")
    context("create", "far", "--docker", "host=ssh://somebody@elsewhere.invalid")
    for name, pattern in (
        (
            "empty",
            r"context empty, unix://.*absent.sock: .*use CONTEXT`",
        ),
        ("never-made", r"no context never-made.*context ls`"),
        ("far", r"ssh://somebody@elsewhere.invalid \(context far\).*another machine.*provider attach"),
    ):
        monkeypatch.setenv("DOCKER_CONTEXT", name)
        with pytest.raises(ProviderUnavailable, match=pattern):
            DockerProvider().up(ClusterSpec(name=NAME, replicas=0))
        docker_check = next(check for check in doctor.run_checks() if check.name == "docker")
        assert docker_check.status == "warn"
        assert docker_check.remedies
