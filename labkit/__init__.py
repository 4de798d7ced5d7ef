"""What do streaming replicas buy me, and what do I lose when the primary dies? A lab and a library.

    import labkit

    run = labkit.run("failover", mode="ANY 1")    # drives real servers and returns the recorded run
    assert run.passed, run.problem
    run.requests()                                # a DataFrame; each docstring lists columns and units

`open_run("latest")` reads a recorded run, with no server at all, and `compare` takes two. `cluster` gives servers to
your own tests.

Names are loaded on first use, so that a load generator's process does not import the plotting libraries.
"""

from labkit import missing as missing  # first: it says what helps where one of the others is not installed

# isort: split
import lazy_loader

from labkit import compare as compare  # a module that is also a function, as `run` is
from labkit import frozen_time as frozen_time
from labkit import renamed as renamed  # finds what earlier releases had
from labkit import run as run

__getattr__, _, __all__ = lazy_loader.attach_stub(__name__, __file__)

_SHOWN = (
    *("run", "open_run", "runs", "from_requests", "compare", "expect", "Run", "Answer"),
    *("playground", "cluster", "TemporaryCluster", "up", "down", "Cluster", "Node", "command"),
    *("lesson", "sides_of", "exercises", "FailoverDrill", "verdicts", "collect"),
    *("replay", "over_time", "changes_chart", "throughput_chart", "frames", "tables", "plots"),
    *("LabkitError", "BadInput"),
)


def __dir__() -> list[str]:
    """The names to begin with; the others of `__all__` work as well. While time is frozen, the loaded ones."""
    return sorted(globals().keys() & _SHOWN if frozen_time.in_force() else _SHOWN)
