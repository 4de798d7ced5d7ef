"""A balancer's sidecar process: `python -m labkit.loadgen.routing.balancers`, started by `workdir.run_sidecar`.

The sidecar reads one line of JSON and serves health checks. When its standard input closes, as it does when labkit
exits, it stops the balancer.
"""

import json
import signal
import sys
from pathlib import Path

from labkit._internal import open_files
from labkit.clusters.system import server_account_files
from labkit.errors import LabkitError
from labkit.loadgen.routing.balancers import workdir
from labkit.loadgen.routing.balancers.health_checks import serve_health_checks


def main() -> None:
    # VS Code sends its Interrupt and Restart to all descendants of a kernel, and the balancer is not among them.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    open_files.raise_open_file_limit()
    settings = json.loads(sys.stdin.readline())
    try:
        serve_health_checks({int(port): conninfo for port, conninfo in settings["health"].items()})
        print("{}", flush=True)
        sys.stdin.read()
    except LabkitError as error:
        print(json.dumps({"error": error.as_dict()}), flush=True)
    finally:
        workdir.stop_balancer(Path(settings["folder"]), signal.Signals(settings["ended_by"]))
        server_account_files.kill_processes_and_delete_folder(Path(settings["folder"]))


if __name__ == "__main__":
    main()
