"""k6 as the load generator: the scripts of configs/k6, driven by the program that is on PATH.

It keeps no record of each request, so a block has what its summary says: `Reported` in place of rows in `ops`. Requests
count that were sent after the warm-up; k6 waits for the answer to the last ones.
"""

from __future__ import annotations

import itertools
import json
import math
import os
import re
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

import numpy as np
import psutil

from labkit._internal import paths
from labkit._internal.remedies import advice
from labkit.clusters.system import programs
from labkit.errors import BadInput, LoadError
from labkit.loadgen.generator import k6_program
from labkit.loadgen.generator.arrivals import Closed
from labkit.loadgen.generator.shards import Generators
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.workloads import SERVED
from labkit.loadgen.workloads.base import OverHttp, Read
from labkit.results import k6 as summaries
from labkit.results.schema import UNEXPLAINED, LoadFigures

_FOLDER = "labkit-k6-"
_BEGINS = b"the users begin to ask"  # what the scripts log then: k6 prepares its users first, for seconds
_PREPARING_S = 60.0
_ENDING_S = 15.0  # for the summary of many requests
_EVERY_S = 0.05
_INTERRUPTED = 105  # k6's exit code after SIGINT
_PATHS = 10_000
_PERCENTS = (*range(100), *(99 + tenth / 10 for tenth in range(1, 10)), 99.99, 100)
"""Enough percentiles that those of several rounds together can be derived from them."""
_STATISTICS = ",".join(["avg", *(f"p({percent:g})" for percent in _PERCENTS)])
_REASON = re.compile(rb'msg="Request Failed" error="((?:[^"\\]|\\.)*)"')


def generators() -> Generators:
    """A worker that drives k6. It is alone: k6 uses all cores by itself."""
    return Generators(run=run_load)


def run_load(spec: LoadSpec) -> LoadFigures:
    """Run one load with k6, to the last answer. Raises LoadError, and BadInput for a load that it cannot be asked."""
    program, (script, words) = k6_program.found(), _script(spec)
    if program is None:
        raise LoadError("there is no k6 on PATH", remedy=k6_program.GET_IT)
    while (early_s := spec.start_ns / 1e9 - time.monotonic()) > 0:
        time.sleep(early_s)
    _remove_left()
    with tempfile.TemporaryDirectory(prefix=f"{_FOLDER}{os.getpid()}-") as folder:
        summary, asked = Path(folder) / "summary.json", Path(folder) / "paths.json"
        if script == Read.k6_script:
            asked.write_text(json.dumps(_paths(spec)), encoding="utf-8")
            words["PATHS"] = str(asked)
        line = [program, "run", "--no-usage-report", "--summary-export", str(summary)]
        line += ["--summary-trend-stats", _STATISTICS]
        line += [part for name, value in words.items() for part in ("-e", f"{name}={value}")]
        with _Test([*line, str(paths.configs() / "k6" / script)]) as test:
            return _drive(test, spec, summary)


def _remove_left() -> None:
    """Folders of processes that were killed."""
    for folder in Path(tempfile.gettempdir()).glob(f"{_FOLDER}*-*"):
        pid = folder.name.removeprefix(_FOLDER).split("-")[0]
        if pid.isdecimal() and not psutil.pid_exists(int(pid)):
            shutil.rmtree(folder, ignore_errors=True)


def _script(spec: LoadSpec) -> tuple[str, dict[str, object]]:
    """The script of a load, and what it takes from the environment."""
    load, when, targets = spec.workload, spec.arrivals, spec.targets
    problems = []
    if load.name not in SERVED:
        problems.append(f"k6 has no script for {load.name}, only for {', '.join(SERVED)}")
    if len(targets) != 1 or urlsplit(targets[0].conninfo).scheme not in ("http", "https"):
        problems.append("k6 asks one HTTP service")
    if not isinstance(when, Closed) or when.stages:
        problems.append("k6 is driven with a fixed number of users here")
    if problems or not isinstance(when, Closed) or not isinstance(load, Read):
        raise BadInput(problems, subject="load")
    words: dict[str, object] = {"URL": targets[0].conninfo, "VUS": when.users, "THINK_S": when.think_s}
    words |= {"WARMUP_S": spec.warmup_s, "DURATION_S": spec.duration_s, "TIMEOUT_S": spec.timeout_s}
    return load.k6_script, words | {"WORKLOAD": load.name, "USERS": load.data.users, "SEED": load.data.seed}


def _paths(spec: LoadSpec) -> list[str]:
    """Some of the paths that the lab's own generator would ask for."""
    assert isinstance(spec.workload, OverHttp)
    requests = spec.workload.http_requests(np.random.default_rng(spec.seed))
    return [request[0].decode() for request in itertools.islice(requests, _PATHS)]


class _Test:
    """k6 at work; a context manager. It ends with this process, however that ends: k6 writes every second how far it
    is, into a pipe that is no longer read."""

    def __init__(self, line: list[str]) -> None:
        self._process = subprocess.Popen(
            line,
            env=programs.environment(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # Ctrl-C is the lab's alone
        )
        self.tail: deque[bytes] = deque(maxlen=20)
        self.began_ns = 0
        self.reason = ""
        """Why the first request failed that got no answer."""
        self._reader = threading.Thread(target=self._read, name="labkit-k6", daemon=True)
        self._reader.start()
        self._usage = psutil.Process(self._process.pid)

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self.tail.append(line)
            if not self.began_ns and _BEGINS in line:
                self.began_ns = time.monotonic_ns()
            if not self.reason and (found := _REASON.search(line)):
                self.reason = found[1].decode(errors="replace").replace('\\"', '"')

    def wait(self, until: Callable[[], bool], deadline_s: float, what: str) -> bool:
        """Whether the condition came true before k6 ended. Raises LoadError at the deadline."""
        give_up = time.monotonic() + deadline_s
        while self._process.poll() is None:
            if until():
                return True
            if time.monotonic() > give_up:
                raise self.failed(f"timed out after {deadline_s:g} s waiting for k6 to {what}")
            time.sleep(_EVERY_S)
        return until()

    def cpu_s(self) -> float:
        """CPU that it has used so far; 0 once it has ended."""
        try:
            times = self._usage.cpu_times()
        except psutil.NoSuchProcess:
            return 0.0
        return float(times.user + times.system)

    def stop(self) -> None:
        """Have it end now, with its summary."""
        self._process.send_signal(signal.SIGINT)

    def end(self) -> int:
        """Its exit code, once it has ended."""
        code = self._process.wait()
        self._reader.join()
        return code

    def failed(self, reason: str) -> LoadError:
        said = b"".join(self.tail).decode(errors="replace")
        return LoadError(reason, log_tail=said, remedy=advice("see what k6 says"))

    def __enter__(self) -> _Test:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self.end()


def _drive(test: _Test, spec: LoadSpec, summary: Path) -> LoadFigures:
    def stopped() -> bool:
        return spec.stop_file is not None and spec.stop_file.exists()

    def over(at_ns: int) -> Callable[[], bool]:
        return lambda: time.monotonic_ns() >= at_ns or stopped()

    test.wait(lambda: test.began_ns > 0 or stopped(), _PREPARING_S, "begin")
    from_ns = test.began_ns or time.monotonic_ns()
    warm_ns = from_ns + int(1e9 * spec.warmup_s)
    to_ns = warm_ns + int(1e9 * spec.duration_s)
    test.wait(over(warm_ns), spec.warmup_s + _ENDING_S, "warm up")
    since_ns, used_s = time.monotonic_ns(), test.cpu_s()
    test.wait(over(to_ns - int(2e9 * _EVERY_S)), spec.duration_s + _ENDING_S, "measure")
    used_s, span_s = test.cpu_s() - used_s, (time.monotonic_ns() - since_ns) / 1e9
    if interrupted := stopped():
        to_ns = time.monotonic_ns()
        test.stop()
    test.wait(lambda: False, spec.timeout_s + _ENDING_S, "end")
    if (code := test.end()) != (_INTERRUPTED if interrupted else 0):
        raise test.failed(f"k6 ended with {code}")
    result = LoadFigures(
        from_ns=from_ns - spec.epoch_ns,
        warm_until_ns=warm_ns - spec.epoch_ns,
        to_ns=to_ns - spec.epoch_ns,
        requests=0,
        generator_cpu_percent=100 * used_s / span_s,
        pool_busy_fraction=math.nan,
        interrupted=interrupted,
    )
    if to_ns <= warm_ns:
        return result
    reported = summaries.read(summary, "phase:measured", (to_ns - warm_ns) / 1e9)
    if reported.errors:
        problem = test.reason or "k6 counts answers with a status other than 200 as failed"
        result = result.changed(sqlstates={UNEXPLAINED: reported.errors}, problems={UNEXPLAINED: problem})
    return result.changed(reported=reported, measured=reported.requests, requests=summaries.read(summary).requests)
