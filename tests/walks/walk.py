"""Generate a random walk, replay one from its step names, and shrink one that breaks a rule."""

import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

from labkit.errors import LabkitError
from walks.rules import Broken, Judge
from walks.steps import Step, steps
from walks.whole import make_whole
from walks.world import World, Worlds

LENGTH = 9
MOST_NODES = 4


@dataclass(frozen=True)
class Walk:
    """The result of a walk. `steps` names the executed steps; `said` is the log, with labkit's output.

    `late`: the rule was broken only during the final repair of the cluster.
    """

    nodes: int
    steps: tuple[str, ...]
    broken: Broken | None = None
    late: bool = False
    said: str = field(default="", compare=False)

    def __str__(self) -> str:
        return "; ".join((f"{self.nodes} nodes", *self.steps))

    @classmethod
    def parse(cls, text: str) -> Walk:
        nodes, *names = text.split("; ")
        return cls(int(nodes.split()[0]), tuple(names))


def draw(worlds: Worlds, seed: str) -> Walk:
    """Run a random walk from the seed. The state of the servers determines which steps are possible."""
    chance = random.Random(seed)
    nodes = chance.randint(2, MOST_NODES)
    known = list(steps(nodes).values())

    def choose(world: World) -> Iterator[Step]:
        for _ in range(LENGTH):
            kinds: dict[str, list[Step]] = {}
            for step in known:
                if step.may(world):
                    kinds.setdefault(step.kind, []).append(step)
            often = [max(step.often for step in each) for each in kinds.values()]
            yield chance.choice(chance.choices(list(kinds.values()), often)[0])

    with worlds.new(nodes) as world:
        return _take(world, choose(world))


def again(worlds: Worlds, walk: Walk, *, whole: bool = True) -> Walk:
    """Replay a walk, skipping steps that are no longer possible. With `whole`, repair the cluster afterwards."""
    known = steps(walk.nodes)
    with worlds.new(walk.nodes) as world:
        return _take(world, (known[name] for name in walk.steps if known[name].may(world)), whole=whole)


def shorten(worlds: Worlds, walk: Walk) -> Walk:
    """Shrink a walk while it still breaks the same rule: remove long runs of steps first, then single steps."""
    size = len(walk.steps) // 2
    while size:
        at, before = 0, walk
        while at < len(walk.steps):
            fewer = replace(walk, steps=walk.steps[:at] + walk.steps[at + size :])
            found = again(worlds, fewer, whole=walk.late)
            if found.broken and walk.broken and found.broken.rule == walk.broken.rule:
                walk = found
            else:
                at += size
        size = size // 2 if size > 1 or walk == before else 1
    return walk


def _take(world: World, chosen: Iterable[Step], *, whole: bool = True) -> Walk:
    judge, taken = Judge(world), []
    world.writers.write()
    world.settle()
    broken, late = None, False
    for step in chosen:
        taken.append(step.name)
        world.say(f"--- {step.name}")
        world.last = None
        try:
            stages = step.do(world)
            for _ in stages if isinstance(stages, Iterator) else ():
                world.settle()
                if broken := judge.after_step():
                    break
                world.last = None
        except LabkitError as error:  # the server's state does not allow this step
            world.say(f"not possible: {error.reason}")
        world.settle()
        if broken := broken or judge.after_step():
            break
    if broken is None and whole:
        world.say("--- repair")
        late = True
        try:
            broken = make_whole(world, judge)
        except LabkitError as error:
            broken = Broken("the cluster can be repaired", str(error))
    return Walk(world.initial_nodes, tuple(taken), broken, late, "\n".join(world.said))
