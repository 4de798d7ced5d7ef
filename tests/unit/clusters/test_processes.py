"""Waiting for a killed process to exit."""

import socket
import subprocess
import sys

import psutil
from fixtures.process_state import interrupt_process_start

from labkit.clusters.providers.embedded import creation
from labkit.clusters.system import processes, server_account

LISTENER_PROGRAM = """
import socket, threading, time
listener, memory = socket.create_server(("127.0.0.1", 0)), b"x" * 100_000_000
for _ in range(20):
    threading.Thread(target=time.sleep, args=[60]).start()
print(listener.getsockname()[1], flush=True)
"""


def test_port_of_a_killed_multithreaded_process_is_free_after_wait_for_exit():
    for _ in range(5):
        with subprocess.Popen([sys.executable, "-c", LISTENER_PROGRAM], stdout=subprocess.PIPE) as program:
            port, process = int(program.stdout.readline()), psutil.Process(program.pid)
            process.kill()
            processes.wait_for_exit([process], 10, "the program")
            socket.create_server(("127.0.0.1", port)).close()


def test_parallel_programs_are_all_killed_if_labkit_is_interrupted_while_starting_them(tmp_path):
    programs = [(node, ["sleep", "60"], tmp_path) for node in ("pg2", "pg3")]
    with interrupt_process_start("sleep", count=2):
        creation.run_programs(programs, server_account.get_current_account())
