"""Run `labkit playground` in a subprocess, and use it over HTTP as its page does."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import psutil

from labkit._internal import paths
from labkit.clusters.waiting import wait_until

_WITH_SHORTER_WAITS = """
import signal, sys
# As in a terminal: tests that run under nohup or in the background inherit these two as ignored.
signal.signal(signal.SIGHUP, signal.SIG_DFL)
signal.signal(signal.SIGINT, signal.default_int_handler)
from labkit import cli
from labkit.course.playground.ui import session, web_server
session.IDLE_TIMEOUT_S, web_server.CLIENT_TIMEOUT_S = float(sys.argv.pop(1)), float(sys.argv.pop(1))
cli.main()
"""


@dataclass
class Served:
    """A running playground process that has printed its URL."""

    process: subprocess.Popen[str]
    url: httpx.URL

    def at(self, path: str) -> httpx.URL:
        return self.url.copy_with(path=path)

    def act(self, verb: str, argument: str) -> str:
        """Post an action. Return the reason for a refusal, or an empty string if the action has started."""
        click = {"verb": verb, "argument": argument}
        return httpx.post(self.at("/act"), json=click, trust_env=False, timeout=30).raise_for_status().text

    def frames(self, headers: Mapping[str, str] | None = None) -> Iterator[dict[str, Any]]:
        """Yield the first frame of each server-sent event, which is complete, with the event's `id`."""
        with httpx.stream("GET", self.at("/events"), headers=headers, trust_env=False, timeout=60) as events:
            number = ""
            for line in events.iter_lines():
                name, _, value = line.partition(": ")
                if name == "id":
                    number = value
                elif name == "data" and value.startswith("["):
                    yield json.loads(value)[0] | {"id": number}

    def until(self, holds: Callable[[dict[str, Any]], object], what: str, within_s: float = 60) -> dict[str, Any]:
        """Return the first new frame that satisfies `holds`."""
        with contextlib.closing(self.frames()) as frames:
            next(frames)  # skip the history
            return wait_until(lambda: frame if holds(frame := next(frames)) else None, within_s, what, interval_s=0)

    def family(self) -> list[psutil.Process]:
        """Return the playground's child processes, and its servers and relays, which are detached."""
        own = f"-{self.process.pid}-"
        found = psutil.Process(self.process.pid).children(recursive=True)
        return [*found, *(each for each in psutil.process_iter(["cwd"]) if own in (each.info["cwd"] or ""))]

    def files(self) -> list[Path]:
        return list(paths.clusters_folder().glob(f"*-{self.process.pid}-*"))


def story(frame: Mapping[str, Any]) -> str:
    return "".join(piece if isinstance(piece, str) else piece["text"] for piece in frame["story"])


def is_gone(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    return True


@contextlib.contextmanager
def served(*options: str, left_s: float = 600, patience_s: float = 10, browser: Path | None = None) -> Iterator[Served]:
    """Start a playground. It opens its page with the program `browser`, if one is given."""
    command = [sys.executable, "-c", _WITH_SHORTER_WAITS, str(left_s), str(patience_s), "playground", *options]
    with subprocess.Popen(
        command if browser else [*command, "--no-browser"],
        env=os.environ | {"BROWSER": str(browser)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            assert process.stdout is not None
            first = process.stdout.readline()
            assert first.startswith("The playground is at "), first + process.stdout.read()
            yield Served(process, httpx.URL(first.split()[-1]))
        finally:
            process.terminate()
            process.wait(60)
