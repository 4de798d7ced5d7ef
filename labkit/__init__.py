"""What do streaming replicas buy me, and what do I lose when the primary dies? A lab and a library.

    import labkit

    cluster = labkit.up("mine", replicas=2)       # a primary and two replicas
    labkit.seed(cluster, users=100_000)
    run = labkit.load_test(cluster, "get-user", on="replicas", vus=50, duration_s=10)
    run.plot(["throughput", "latency", "cpu"])
    labkit.down("mine")

`background_load` keeps a load running while you kill or promote nodes, and `audit` then checks which writes survived.
`run("failover")` runs a ready-made experiment, and `open_run("latest")` reads a recorded run without a server.

Names are loaded on first use, so that a load generator's process does not import the plotting libraries.
"""

import lazy_loader

from labkit._internal import frozen_time as _frozen_time
from labkit._internal import missing_packages as _missing_packages

_load_name, _, __all__ = lazy_loader.attach_stub(__name__, __file__)

_SHOWN = (
    *("up", "seed", "load_test", "background_load", "audit", "plots", "down", "cluster", "Cluster", "Node", "Run"),
    *("compose", "http", "find_backend", "record", "explain", "reference"),
    *("run", "open_run", "runs", "from_requests", "compare", "expect", "Answer"),
    *("playground", "TemporaryCluster", "command"),
    *("lesson", "sides_of", "exercises", "FailoverDrill", "verdicts", "collect"),
    *("replay", "over_time", "changes_chart", "throughput_chart", "frames", "tables"),
    *("LabkitError", "BadInput", "ClusterError", "WaitTimeout", "Refused", "Declined", "ProviderUnavailable"),
    *("LoadError", "RunError", "RunInvalid", "RunNotFound", "RunUnreadable", "RunDamaged"),
)


def __getattr__(name: str) -> object:
    """Import a public name on first use."""
    with _missing_packages.explain_import_errors_on_windows():
        return _load_name(name)


def __dir__() -> list[str]:
    """List the most important public names, for tab completion.

    freezegun reads every name that `dir` lists, which would import all of labkit. So while it is active, only the names
    that are already imported are listed.
    """
    return [name for name in _SHOWN if name in globals() or not _frozen_time.is_time_frozen()]
