"""k6 as an alternative load generator: runs the scripts in configs/k6 with the k6 executable on PATH.

k6 reports only a summary, and no individual requests. labkit stores that summary in the block's field `reported`, and
leaves the table of requests (`ops`) empty. The summary counts the requests that were sent after the warm-up; k6 waits
for their responses before it exits.
"""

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
from labkit._internal.optional_readings import OptionalReading
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.system import external_commands, machine
from labkit.errors import BadInput, LoadError
from labkit.experiments.service import k6_executable
from labkit.importers.k6_summaries import summary_file as summaries
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.workloads import SERVICE_ENDPOINTS
from labkit.loadgen.workloads.base import HttpWorkload, ReadWorkload
from labkit.results.schema import SQLSTATE_UNEXPLAINED, LoadStats

_TEMP_PREFIX = "labkit-k6-"
# labkit's k6 scripts log this text when the load starts. Before that, k6 spends seconds initialising its users.
_START_MARKER = b"the users begin to ask"
_STARTUP_TIMEOUT_S = 60.0
_SHUTDOWN_TIMEOUT_S = 15.0  # k6 needs this long to summarise many requests
_POLL_INTERVAL_S = 0.05
_EXIT_INTERRUPTED = 105  # k6's exit code after SIGINT
_PATH_SAMPLE_SIZE = 10_000
_PERCENTILES = (*range(100), *(99 + tenth / 10 for tenth in range(1, 10)), 99.99, 100)
"""The latency percentiles that k6 reports: enough of them to estimate the percentiles of several rounds combined."""
_STATISTICS = ",".join(["avg", *(f"p({percent:g})" for percent in _PERCENTILES)])
_REQUEST_ERROR = re.compile(rb'msg="Request Failed" error="((?:[^"\\]|\\.)*)"')


def create_generator_pool() -> GeneratorPool:
    """Create a pool with one worker that runs k6. One is enough, because k6 uses all cores."""
    return GeneratorPool(run=run_load)


def run_load(spec: LoadSpec) -> LoadStats:
    """Run one load with k6. Raises LoadError, or BadInput if k6 does not support the load."""
    program, (script, env) = k6_executable.find_k6_executable(), _choose_script(spec)
    if program is None:
        raise LoadError("there is no k6 on PATH", remedy=k6_executable.INSTALL_ADVICE)
    while (remaining_s := spec.start_ns / 1e9 - time.monotonic()) > 0:
        time.sleep(remaining_s)
    _remove_stale_folders()
    with tempfile.TemporaryDirectory(prefix=f"{_TEMP_PREFIX}{os.getpid()}-") as folder:
        summary, paths_file = Path(folder) / "summary.json", Path(folder) / "paths.json"
        if script == ReadWorkload.k6_script:
            paths_file.write_text(json.dumps(_sample_url_paths(spec)), encoding="utf-8")
            env["PATHS"] = str(paths_file)
        command = [program, "run", "--no-usage-report", "--summary-export", str(summary)]
        command += ["--summary-trend-stats", _STATISTICS]
        command += [part for name, value in env.items() for part in ("-e", f"{name}={value}")]
        with _K6Process([*command, str(paths.configs_folder() / "k6" / script)]) as process:
            return _monitor_k6(process, spec, summary)


def _remove_stale_folders() -> None:
    """Remove the temporary folders that killed processes left behind."""
    for folder in Path(tempfile.gettempdir()).glob(f"{_TEMP_PREFIX}*-*"):
        pid = folder.name.removeprefix(_TEMP_PREFIX).split("-")[0]
        if pid.isdecimal() and not psutil.pid_exists(int(pid)):
            shutil.rmtree(folder, ignore_errors=True)


def _choose_script(spec: LoadSpec) -> tuple[str, dict[str, object]]:
    """Return the name of the k6 script for a load, and its environment variables. Raises BadInput."""
    load, arrivals, targets = spec.workload, spec.arrivals, spec.targets
    problems = []
    if load.name not in SERVICE_ENDPOINTS:
        problems.append(f"k6 has no script for {load.name}, only for {', '.join(SERVICE_ENDPOINTS)}")
    if len(targets) != 1 or urlsplit(targets[0].conninfo).scheme not in ("http", "https"):
        problems.append("k6 needs exactly one HTTP service as its target")
    if not isinstance(arrivals, ClosedLoop) or arrivals.stages:
        problems.append("labkit runs k6 only with a fixed number of users")
    if problems or not isinstance(arrivals, ClosedLoop) or not isinstance(load, ReadWorkload):
        raise BadInput(problems, subject="load")
    env: dict[str, object] = {"URL": targets[0].conninfo, "VUS": arrivals.users, "THINK_S": arrivals.think_s}
    env |= {"WARMUP_S": spec.warmup_s, "DURATION_S": spec.duration_s, "TIMEOUT_S": spec.timeout_s}
    return load.k6_script, env | {"WORKLOAD": load.name, "USERS": load.data.users, "SEED": load.data.seed}


def _sample_url_paths(spec: LoadSpec) -> list[str]:
    """Return a sample of the URL paths that labkit's own generator would request."""
    assert isinstance(spec.workload, HttpWorkload)
    requests = spec.workload.generate_http_requests(np.random.default_rng(spec.seed))
    return [request[0].decode() for request in itertools.islice(requests, _PATH_SAMPLE_SIZE)]


class _K6Process:
    """A running k6 process, as a context manager.

    If labkit is killed, k6 exits too: it writes its progress to a pipe every second, and that pipe then breaks.
    """

    def __init__(self, command: list[str]) -> None:
        self._process = subprocess.Popen(
            command,
            env=external_commands.build_english_locale_env(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # only labkit receives Ctrl-C
        )
        self.tail: deque[bytes] = deque(maxlen=20)
        self.began_ns = 0
        self.first_error = ""
        """The error of the first request that got no response."""
        self._reader = threading.Thread(target=self._read_output, name="labkit-k6", daemon=True)
        self._reader.start()

    def _read_output(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self.tail.append(line)
            if not self.began_ns and _START_MARKER in line:
                self.began_ns = time.monotonic_ns()
            if not self.first_error and (match := _REQUEST_ERROR.search(line)):
                self.first_error = match[1].decode(errors="replace").replace('\\"', '"')

    def wait(self, until: Callable[[], bool], deadline_s: float, what: str) -> bool:
        """Wait for `until()`, and return False if k6 exits first. Raises LoadError at the deadline."""
        deadline = time.monotonic() + deadline_s
        while self._process.poll() is None:
            if until():
                return True
            if time.monotonic() > deadline:
                raise self.build_error(f"timed out after {deadline_s:g} s waiting for k6 to {what}")
            time.sleep(_POLL_INTERVAL_S)
        return until()

    def cpu_s(self) -> float:
        """Return the CPU seconds that k6 has used; NaN if they cannot be read, as after its exit."""
        if machine.explain_unreadable_process_cpu():
            return math.nan
        with OptionalReading():
            times = psutil.Process(self._process.pid).cpu_times()
            return float(times.user + times.system)
        return math.nan

    def stop(self) -> None:
        """Send SIGINT, which makes k6 write its summary and exit."""
        self._process.send_signal(signal.SIGINT)

    def wait_for_exit(self) -> int:
        """Wait for k6 to exit, and return its exit code."""
        code = self._process.wait()
        self._reader.join()
        return code

    def build_error(self, reason: str) -> LoadError:
        output = b"".join(self.tail).decode(errors="replace")
        return LoadError(reason, log_tail=output, remedy=make_text_remedy("see k6's output"))

    def __enter__(self) -> _K6Process:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self.wait_for_exit()


def _monitor_k6(process: _K6Process, spec: LoadSpec, summary: Path) -> LoadStats:
    """Follow a k6 process through warm-up and measurement, and build the result from its summary."""

    def is_stop_requested() -> bool:
        return spec.stop_file is not None and spec.stop_file.exists()

    def make_deadline_check(at_ns: int) -> Callable[[], bool]:
        return lambda: time.monotonic_ns() >= at_ns or is_stop_requested()

    process.wait(lambda: process.began_ns > 0 or is_stop_requested(), _STARTUP_TIMEOUT_S, "begin")
    from_ns = process.began_ns or time.monotonic_ns()
    warmup_end_ns = from_ns + int(1e9 * spec.warmup_s)
    to_ns = warmup_end_ns + int(1e9 * spec.duration_s)
    process.wait(make_deadline_check(warmup_end_ns), spec.warmup_s + _SHUTDOWN_TIMEOUT_S, "warm up")
    since_ns, cpu_s = time.monotonic_ns(), process.cpu_s()
    process.wait(
        make_deadline_check(to_ns - int(2e9 * _POLL_INTERVAL_S)), spec.duration_s + _SHUTDOWN_TIMEOUT_S, "measure"
    )
    cpu_s, elapsed_s = process.cpu_s() - cpu_s, (time.monotonic_ns() - since_ns) / 1e9
    if interrupted := is_stop_requested():
        to_ns = time.monotonic_ns()
        process.stop()
    process.wait(lambda: False, spec.timeout_s + _SHUTDOWN_TIMEOUT_S, "end")
    if (code := process.wait_for_exit()) != (_EXIT_INTERRUPTED if interrupted else 0):
        raise process.build_error(f"k6 exited with code {code}")
    result = LoadStats(
        from_ns=from_ns - spec.epoch_ns,
        warm_until_ns=warmup_end_ns - spec.epoch_ns,
        to_ns=to_ns - spec.epoch_ns,
        requests=0,
        generator_cpu_percent=100 * cpu_s / elapsed_s,
        pool_busy_fraction=math.nan,
        interrupted=interrupted,
    )
    if to_ns <= warmup_end_ns:
        return result
    reported = summaries.read_k6_summary(summary, "phase:measured", (to_ns - warmup_end_ns) / 1e9)
    if reported.errors:
        problem = process.first_error or "k6 counts responses with a status other than 200 as failed"
        result = result.with_changes(
            sqlstates={SQLSTATE_UNEXPLAINED: reported.errors}, problems={SQLSTATE_UNEXPLAINED: problem}
        )
    return result.with_changes(
        reported=reported, measured=reported.requests, requests=summaries.read_k6_summary(summary, warn=False).requests
    )
