"""The program beside a balancer: `python -m labkit.loadgen.routing.balancers`, started by workplace.py.

It reads one line of JSON, answers health checks, and ends the balancer when its standard input ends: with the lab.
"""

from __future__ import annotations

import json
import signal
import sys
from pathlib import Path

from labkit.clusters.system import owned_files
from labkit.errors import LabkitError
from labkit.loadgen.routing.balancers import workplace
from labkit.loadgen.routing.balancers.health import answer


def main() -> None:
    asked = json.loads(sys.stdin.readline())
    try:
        answer({int(port): conninfo for port, conninfo in asked["health"].items()})
        print("{}", flush=True)
        sys.stdin.read()
    except LabkitError as error:
        print(json.dumps({"error": error.as_dict()}), flush=True)
    finally:
        workplace.end(Path(asked["folder"]), signal.Signals(asked["ended_by"]))
        owned_files.remove(Path(asked["folder"]))


if __name__ == "__main__":
    main()
