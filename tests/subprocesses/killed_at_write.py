"""Run a Python statement, and die by SIGKILL at its n-th write: `killed_at_write.py N STATEMENT`.

The kill comes just before a file is renamed into place. Truncating a file in place is an error (exit status 3).
"""

import itertools
import os
import signal
import sys
from pathlib import Path
from typing import Any

import labkit
from labkit.clusters.providers.embedded.provider import EmbeddedProvider

writes = itertools.count(1)


def kill_at_write(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in ("open", "os.rename") or isinstance(arguments[0], int):
        return
    file = Path(os.fsdecode(arguments[0]))
    if event == "open" and arguments[2] & os.O_TRUNC and not file.is_char_device():
        os.write(2, f"{file} is written in place\n".encode())
        os._exit(3)
    if event == "os.rename" and file.exists() and next(writes) == int(sys.argv[1]):
        os.write(2, f"killed before replacing {arguments[1]}\n".encode())
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    sys.dont_write_bytecode = True
    sys.addaudithook(kill_at_write)
    exec(sys.argv[2], {"labkit": labkit, "find": EmbeddedProvider().find})
