"""What the playground's stage costs, and how soon a click is in a frame: python -m benchmarks.stage"""

from __future__ import annotations

import contextlib
import statistics
import sys
import time

import psutil

from labkit.lab.playground.stage import LiveStage

_WATCHED_S = 20.0
_CLICKS = 10


def cpu_s() -> dict[str, float]:
    """Of this process, which watches and writes, and of those that it has started."""
    own = psutil.Process()
    found = {"stage and writers": sum(own.cpu_times()[:2]), "servers": 0.0, "relays": 0.0}
    for child in own.children(recursive=True):
        with contextlib.suppress(psutil.Error):
            found["servers" if "postgres" in child.name() else "relays"] += sum(child.cpu_times()[:4])
    return found


def until_shown_ms(stage: LiveStage, verb: str, *, frozen: bool) -> float:
    since, _ = stage.frames(sys.maxsize)
    began, took_s = time.monotonic(), None
    if refusal := stage.act(verb, "pg3"):
        raise SystemExit(refusal)
    while time.monotonic() < began + 30:
        since, frames = stage.frames(since, 1.0)
        if frames and (frames[-1].servers[2].state == "frozen") == frozen:
            took_s = took_s or time.monotonic() - began
            if frames[-1].doing is None:
                return took_s * 1000
    raise SystemExit(f"{verb} was not shown within 30 s")


def main() -> None:
    began = time.monotonic()
    with LiveStage() as stage:
        print(f"start: {time.monotonic() - began:.1f} s")
        before, first = cpu_s(), stage.frames()[0]
        time.sleep(_WATCHED_S)
        for name, used_s in cpu_s().items():
            print(f"{name}: {100 * (used_s - before[name]) / _WATCHED_S:.1f} % of a core")
        print(
            f"{(stage.frames()[0] - first) / _WATCHED_S:.1f} frames and {stage.situation.writers.per_s} orders a second"
        )
        took = [until_shown_ms(stage, verb, frozen=verb == "freeze") for verb in ("freeze", "thaw") * _CLICKS]
        print(f"click to frame: {statistics.median(took):.0f} ms, at most {max(took):.0f} ms")
        began = time.monotonic()
    print(f"end: {time.monotonic() - began:.1f} s")


if __name__ == "__main__":
    main()
