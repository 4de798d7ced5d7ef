"""Run `labkit failover` or `rejoin` on cluster `own` in a child process, and interrupt it inside a step.

For each line `PLACE<tab>SIGNAL` on stdin, fork such a process and print its exit code, or the negated signal number.
The signal arrives in the middle of the step: the call that PLACES names is made or skipped, and then the process
signals itself.
"""

import os
import signal
import sys
from collections.abc import Callable
from typing import Any

from labkit.cli import main
from labkit.clusters import fault_injection, sql
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.replication import promotion
from labkit.failover import FailoverSteps, candidates, rejoining, surviving_replicas

PLACES: dict[str, tuple[Any, str, bool]] = {
    # place: (owner of the patched function, its name, whether the original runs before the signal)
    "survey": (surviving_replicas, "survey_node", True),
    "survey, one receiver stopped": (fault_injection, "stop_wal_receiver", True),
    "decide": (candidates, "choose_candidate", False),
    "preflight": (promotion, "_standby_signal_problems", True),
    "fence, not marked": (EmbeddedServer, "write_file", False),
    "fence, marked": (EmbeddedServer, "write_file", True),
    "promote, not asked": (sql, "begin_promotion", False),
    "promote, asked": (sql, "begin_promotion", True),  # the promotion is irreversible: usable once
    "repair": (sql, "reload_configuration", False),
    "route": (FailoverSteps, "run", True),
    "repoint, slot made": (sql, "create_slot", True),
    "repoint, one configured": (Node, "_repoint_without_waiting", True),
    "repoint, one streams": (Node, "_wait_following", True),
}
REJOIN_PLACES: dict[str, tuple[Any, str, bool]] = {
    # the same for a rejoin: each place leaves a different partial state
    "stopped cleanly": (rejoining, "_stop_cleanly", True),
    "rewound": (rejoining, "_rewind", True),
    "data deleted": (EmbeddedServer, "delete_data_directory", True),
    "copied": (rejoining, "_replace_with_base_backup", True),
    "streams": (Node, "_wait_following", True),
    "sync replication set on one node": (Node, "configure", True),
}


def run_and_interrupt(place: str, number: signal.Signals) -> None:
    owner, name, called = (PLACES | REJOIN_PLACES)[place]
    original: Callable[..., Any] = getattr(owner, name)

    def end() -> None:
        os.kill(os.getpid(), number)

    def replaced(*args: Any, **kwargs: Any) -> None:
        if called:
            original(*args, **kwargs)
        end()

    def routed(steps: FailoverSteps) -> Node:
        return original(steps, on_promoted=lambda _: end())  # type: ignore[no-any-return]

    setattr(owner, name, routed if place == "route" else replaced)
    main(
        ["rejoin", "pg1", "--name", "own"] if place in REJOIN_PLACES else ["failover", "--name", "own", "--old", "pg1"]
    )


def serve() -> None:
    for line in sys.stdin:
        place, name = line.rstrip("\n").split("\t")
        child = os.fork()
        if child == 0:
            code = 1
            try:
                os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
                run_and_interrupt(place, signal.Signals[name])
            except SystemExit as ended:
                code = int(ended.code or 0)
            finally:
                os._exit(code)
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)


if __name__ == "__main__":
    serve()
