"""Helpers that operate the playground's engine as its page does, and random walks over its buttons.

python tests/fix_stage.py FIRST_SEED WALKS STEPS     longer walks than the tests take
"""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Callable

from labkit.analysis.animation import Frame, ServerView, to_plain_text
from labkit.course.playground import narration, shop_workload
from labkit.course.playground.engine import PlaygroundEngine
from labkit.course.playground.settings import PlaygroundSettings


def until(stage: PlaygroundEngine, holds: Callable[[Frame], object], deadline_s: float = 60.0) -> Frame:
    """Return the first new frame that satisfies `holds`."""
    give_up = time.monotonic() + deadline_s
    since, frames = stage.get_frames_since(sys.maxsize)
    while time.monotonic() < give_up and stage.failure is None:
        since, frames = stage.get_frames_since(since, 1.0)
        if frames and holds(frames[-1]):
            return frames[-1]
    raise AssertionError(f"no frame met the condition: {stage.failure or stage.cluster_state}")


def idle(stage: PlaygroundEngine) -> Frame:
    return until(stage, lambda frame: frame.doing is None or frame.doing.refused)


def click(stage: PlaygroundEngine, verb: str, target: str) -> Frame:
    """Perform an action, which must succeed, and return the first frame after it."""
    assert stage.start_action(verb, target) == ""
    frame = idle(stage)
    assert frame.doing is None, (verb, target, frame.doing)
    return frame


def shown(frame: Frame, name: str) -> ServerView:
    return next(each for each in frame.servers if each.name == name)


def buttons(frame: Frame, *, urged: bool = False) -> list[tuple[str, str]]:
    verbs = [(offer.verb, each.name, offer.urged) for each in frame.servers for offer in each.offers]
    values = [(each.name, n.value, n.urged) for each in frame.switches for n in each.notches if n.value != each.value]
    return [(verb, target) for verb, target, is_urged in (*verbs, *values) if is_urged or not urged]


def make_whole(stage: PlaygroundEngine) -> None:
    """Follow the repair hints, then assert that every server has at least the orders that its card shows."""
    for _ in range(12):
        until(
            stage, lambda _: stage.cluster_state.is_healthy or narration.suggest_repair_step(stage.cluster_state).click
        )
        if (now := stage.cluster_state).is_healthy:
            break
        if step := narration.suggest_repair_step(now).click:
            stage.start_action(*step)
            idle(stage)
    frame = until(
        stage, lambda _: (now := stage.cluster_state).is_healthy and not (now.audit and now.audit.lost is None)
    )
    stage.control.cluster.wait_for_catchup()
    for node in stage.control.cluster.nodes:
        with node.session() as connection:
            rows = connection.execute(f"SELECT key, payload FROM {shop_workload.TABLE}").fetchall()
        assert all(payload == shop_workload.describe_order(key) for key, payload in rows)
        assert len(rows) >= (shown(frame, node.name).has or 0)


def walk(stage: PlaygroundEngine, seed: int, steps: int, say: Callable[[str], object] = print) -> None:
    """Press random buttons: none may fail, each promotion loses the predicted rows, and the cluster recovers."""
    rng = random.Random(seed)
    for _ in range(steps):
        frame = idle(stage)
        assert to_plain_text(frame.story)
        assert to_plain_text(frame.hint)
        offered = buttons(frame)
        rare = [(verb, target) for verb, target in offered if verb.startswith(("promote", "rejoin", "start"))]
        verb, target = rng.choice(rare if rare and rng.random() < 0.6 else offered)
        say(f"{to_plain_text(frame.story)} | {to_plain_text(frame.hint)} -> {verb} {target}")
        if verb == "promote" and stage.cluster_state.primary.state != "up":
            price = settled_price(stage, target)
            click(stage, verb, target)
            assert audited(stage) == price
        elif not stage.start_action(verb, target):
            assert (doing := idle(stage).doing) is None, doing
    make_whole(stage)


def settled_price(stage: PlaygroundEngine, name: str) -> int:
    """Return the rows that promoting a replica would lose, once writes have stopped and WAL in flight has arrived."""
    price = shown(until(stage, lambda frame: frame.writers and not frame.writers.per_s), name).price
    assert price is not None
    return price.rows


def audited(stage: PlaygroundEngine) -> int:
    """Return the number of orders that the last audit found missing."""
    until(stage, lambda _: stage.cluster_state.audit and stage.cluster_state.audit.lost is not None)
    found = stage.cluster_state.audit
    assert found is not None
    assert found.lost is not None
    return found.lost


if __name__ == "__main__":
    first, walks, length = map(int, sys.argv[1:])
    for number in range(first, first + walks):
        print(f"walk {number}", flush=True)
        with PlaygroundEngine(PlaygroundSettings.from_options(quests=())) as live:
            walk(live, number, length, lambda line: print(" ", line, flush=True))
