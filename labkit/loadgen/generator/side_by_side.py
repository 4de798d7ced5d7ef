"""Several small loads at the same time in one process, to go through the same moments together."""

from __future__ import annotations

import concurrent.futures
import contextlib
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from labkit.errors import LoadError
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.spec import LoadSpec
from labkit.results.schema import LoadFigures

_TOGETHER_S = 60.0


@dataclass(frozen=True)
class SideBySide:
    """The loads. The file `begun` appears when all of them begin; they end early when `stop_file` appears."""

    specs: Sequence[LoadSpec]
    begun: Path
    stop_file: Path | None


def run_side_by_side(loads: SideBySide) -> list[LoadFigures]:
    """Run each load in a thread of its own; they begin when the last of them has its connections.

    They connect one after the other: all at once, logging in would take each of them longer than a server is given. The
    threads share one core, so all loads together must need little of it. Raises LoadError.
    """
    together, connecting = threading.Barrier(len(loads.specs), loads.begun.touch), threading.Lock()

    def run(spec: LoadSpec) -> LoadFigures:
        with contextlib.ExitStack() as alone:
            alone.enter_context(connecting)

            def meet() -> int:
                alone.close()
                together.wait(_TOGETHER_S)
                return 0

            try:
                return run_load(spec, meet)
            except BaseException:
                together.abort()  # else the others would wait for this one
                raise

    with concurrent.futures.ThreadPoolExecutor(len(loads.specs)) as threads:
        running = [threads.submit(run, spec) for spec in loads.specs]
    errors = [error for each in running if (error := each.exception()) is not None]
    for error in sorted(errors, key=lambda error: isinstance(error, threading.BrokenBarrierError)):
        if isinstance(error, threading.BrokenBarrierError):
            raise LoadError(f"{len(running)} loads could not begin together within {_TOGETHER_S:g} s")
        raise error
    return [each.result() for each in running]
