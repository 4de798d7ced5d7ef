"""Start a program that is no descendant of the caller: `orphan_launcher.py`, run by `processes.launch_detached`.

The input is the pickled arguments of `subprocess.Popen`. The output is the pickled pid, or the error. The program's own
output goes to the launcher's standard error. The launcher imports only the standard library, to start quickly.

The launcher forks and exits, which orphans its child. That child starts the program and stays to reap it, because a
container's PID 1 may never do so, and PostgreSQL takes a zombie in postmaster.pid for a running server.
"""

import os
import pickle
import subprocess
import sys


def _report_and_close_output(result: int | Exception) -> None:
    os.write(sys.stdout.fileno(), pickle.dumps(result))
    os.close(sys.stdout.fileno())


def main() -> None:
    options = pickle.load(sys.stdin.buffer)
    if os.fork():
        return
    try:
        program = subprocess.Popen(**options, stdin=subprocess.DEVNULL, stdout=sys.stderr)
    except (OSError, subprocess.SubprocessError) as error:
        _report_and_close_output(error)
        return
    _report_and_close_output(program.pid)
    program.wait()


if __name__ == "__main__":
    main()
