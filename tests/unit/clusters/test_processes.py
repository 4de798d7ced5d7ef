"""Waiting for a killed process to exit."""

import socket
import subprocess
import sys

import psutil

from labkit.clusters.system import processes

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
