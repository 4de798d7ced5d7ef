"""Run labkit commands in forked processes; before a chosen side effect, kill the command or restart a node."""

import multiprocessing
import os
import signal
import sys
import tempfile
import time
import traceback
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from labkit.cli import main
from labkit.clusters import sql, waiting
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.failover import progress_journal
from labkit.kit import up_down

SIDE_EFFECTS: tuple[tuple[Any, str], ...] = (
    *(
        (EmbeddedServer, name)
        for name in ("start", "stop", "kill", "write_file", "delete_data_directory", "run_program")
    ),
    *((sql, name) for name in ("alter_system_and_reload", "create_slot", "drop_slot", "begin_promotion")),
    *((progress_journal, name) for name in ("write_failover_progress", "remove_failover_progress")),
)
"""The calls that change servers, their files or the failover journal. A `Surprise` can precede each of them."""

MANY = 24
"""More side effects than a failover has."""

PATIENCE_S = 15.0
"""The cap on labkit's waits. These small servers need milliseconds, so a longer wait would never succeed."""
DEADLINE_S = 100.0


@dataclass(frozen=True)
class Surprise:
    """Before side effect number `at`, kill the command with SIGKILL, or restart `node` if one is named."""

    at: int
    node: str = ""


@dataclass(frozen=True)
class Ended:
    """The result of a command: its exit code (or negated signal number), its stdout, and its stderr in `said`."""

    command: str
    code: int
    output: str
    said: str

    @property
    def crashed(self) -> bool:
        return self.code not in (0, 2, -signal.SIGKILL) or "Traceback (most recent call last)" in self.said


class Commands:
    """Runs commands sequentially. It forks, so create it before starting any thread."""

    def __init__(self) -> None:
        context = multiprocessing.get_context("fork")
        self._here, there = context.Pipe()
        self._server = context.Process(target=_serve, args=(there,), daemon=True)
        self._server.start()
        there.close()

    def run(self, *words: str, surprise: Surprise | None = None) -> Ended:
        self._here.send((words, surprise))
        ended = self._here.recv()
        assert isinstance(ended, Ended)
        return ended


def _serve(requests: Connection) -> None:
    for name in ("up", "failover"):
        assert main.commands[name]  # import its module once, and not again in every forked process
    _wait_shortly()
    while True:
        try:
            words, surprise = requests.recv()
        except EOFError:
            return
        requests.send(_run(words, surprise))


def _run(words: tuple[str, ...], surprise: Surprise | None) -> Ended:
    with tempfile.TemporaryDirectory() as folder:
        files = [Path(folder) / name for name in ("output", "said")]
        child = os.fork()
        if child == 0:
            _become(words, surprise, files)
        give_up = time.monotonic() + DEADLINE_S
        while (ended := os.waitpid(child, os.WNOHANG))[0] == 0:
            if time.monotonic() > give_up:
                os.kill(child, signal.SIGKILL)
                os.waitpid(child, 0)
                return Ended(words[0], 1, files[0].read_text(), f"it had not ended after {DEADLINE_S:g} s")
            time.sleep(0.005)
        return Ended(words[0], os.waitstatus_to_exitcode(ended[1]), files[0].read_text(), files[1].read_text())


def _become(words: tuple[str, ...], surprise: Surprise | None, files: list[Path]) -> None:
    """Run the CLI in this forked process as if a shell had started it. Never returns."""
    code = 1
    try:
        for number, file in enumerate(files, start=1):
            os.dup2(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND), number)
        if surprise is not None:
            _expect(surprise, words[words.index("--name") + 1])
        main(list(words))
    except SystemExit as ended:
        code = int(ended.code or 0)
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def _wait_shortly() -> None:
    patient = waiting.wait_until

    def wait_until(condition: Any, deadline_s: float, *arguments: Any, **more: Any) -> Any:
        return patient(condition, min(deadline_s, PATIENCE_S), *arguments, **more)

    for module in list(sys.modules.values()):
        if getattr(module, "wait_until", None) is patient:
            module.wait_until = wait_until  # type: ignore[attr-defined]


def _expect(surprise: Surprise, cluster: str) -> None:
    """Patch the functions with side effects to count calls and inject the `Surprise` before the chosen call."""
    done = 0

    def counted(original: Any) -> Any:
        def effect(*arguments: Any, **more: Any) -> Any:
            nonlocal done
            done += 1
            if done == surprise.at:
                _happen(surprise, cluster)
            return original(*arguments, **more)

        return effect

    for owner, name in SIDE_EFFECTS:
        setattr(owner, name, counted(getattr(owner, name)))


def _happen(surprise: Surprise, cluster: str) -> None:
    if not surprise.node:
        os.kill(os.getpid(), signal.SIGKILL)
    found = up_down.find_cluster(cluster)
    assert found is not None
    node = found.node(surprise.node)
    node.control.start()  # also resumes a frozen server
    node._wait_ready()
    time.sleep(0.1)  # long enough for the writers to reconnect to the node
