"""Run random walks. Print the log of each that breaks a rule, and finally the shortest walk for each rule."""

import argparse
import os
import sys
import time
from concurrent.futures import as_completed

from fixtures.clusters import data_in, folder_for_servers, in_memory

from labkit._internal import interrupts
from walks.side_by_side import again_one, draw_one, shorten_one, walkers
from walks.walk import Walk


def main() -> int:
    """Run the walks. Return 0 if no walk violated an invariant, and otherwise 1."""
    parser = argparse.ArgumentParser(prog="walks", description=__doc__)
    parser.add_argument("walks", nargs="?", type=int, default=20, help="how many")
    parser.add_argument("--seed", default="1", help="each walk is drawn from this and its number")
    parser.add_argument("--first", type=int, default=1, help="number of the first walk")
    parser.add_argument("--workers", type=int, default=os.cpu_count(), help="walks side by side")
    parser.add_argument("--shorten", type=int, default=1, metavar="N", help="so many for each broken rule")
    parser.add_argument("--again", nargs="+", metavar="WALK", help="take these, as they were printed; tell each story")
    asked = parser.parse_args()
    with interrupts.raise_on_sigterm(), folder_for_servers(in_memory()) as folder, data_in(folder):
        if asked.again:
            return _take_again(asked.again, asked.workers)
        return _take_all(asked)


def _take_again(texts: list[str], workers: int) -> int:
    broken = 0
    with walkers(min(workers, len(texts))) as pool:
        for walk in pool.map(again_one, texts):
            print(f"\n{_result(walk)}\n{walk.said}", flush=True)
            broken += walk.broken is not None
    return int(broken > 0)


def _take_all(asked: argparse.Namespace) -> int:
    began, steps = time.monotonic(), 0
    broken: dict[str, list[Walk]] = {}
    seeds = [f"{asked.seed}/{number}" for number in range(asked.first, asked.first + asked.walks)]
    with walkers(asked.workers) as pool:
        waiting = {pool.submit(draw_one, seed): seed for seed in seeds}
        for done in as_completed(waiting):
            walk = done.result()
            steps += len(walk.steps)
            if walk.broken:
                broken.setdefault(walk.broken.rule, []).append(walk)
                print(f"\n{waiting[done]}: {_result(walk)}\n{walk.said}", flush=True)
        held = len(seeds) - sum(map(len, broken.values()))
        print(f"{held} of {len(seeds)} walks held, {steps} steps in {time.monotonic() - began:.0f} s", flush=True)
        shortest = [w for each in broken.values() for w in sorted(each, key=lambda w: len(w.steps))[: asked.shorten]]
        for done in as_completed([pool.submit(shorten_one, walk) for walk in shortest]):
            print(f"\n{_result(done.result())}\n{done.result().said}", flush=True)
    return int(held < len(seeds))


def _result(walk: Walk) -> str:
    return f"{walk}\n    {walk.broken.rule}: {walk.broken.what}" if walk.broken else f"{walk}\n    every rule held"


if __name__ == "__main__":
    sys.exit(main())
