"""Waiting for a killed process to exit."""

import socket
import subprocess
import sys

import psutil
import pytest
from fixtures.process_state import interrupt_process_start, is_gone

from labkit._internal import notebook_context
from labkit.clusters.providers.embedded import creation
from labkit.clusters.system import processes, procfs, server_account
from labkit.clusters.waiting import wait_until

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


def test_server_that_exits_between_two_checks_leaves_no_zombie(tmp_path):
    class ExitsWhenInspected(psutil.Process):
        def status(self):
            self.kill()
            wait_until(lambda: is_gone(psutil.Process(self.pid)), 30, "the exit")
            return super().status()

    pid = processes.launch_detached(["sleep", "60"], server_account.get_current_account(), tmp_path / "log", tmp_path)
    processes.wait_for_exit([ExitsWhenInspected(pid)], 30, "the program")
    assert not psutil.pid_exists(pid)


def test_search_of_a_folder_skips_other_processes_whose_command_line_macos_denies(tmp_path, monkeypatch):
    def deny(_):
        raise SystemError("<built-in function proc_cmdline> returned a result with an exception set")

    def read_name(process):
        return "postgres" if process.pid == server.pid else "com.apple.WebKit"  # psutil completes a name this long

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=tmp_path) as server, monkeypatch.context() as patch:
        patch.setattr(procfs, "HAS_PROCFS", False)
        patch.setattr(psutil._psplatform.Process, "name", read_name)
        patch.setattr(psutil._psplatform.Process, "cmdline", deny)
        assert [process.pid for process in processes.find_processes_in_folder(tmp_path)] == [server.pid]


def test_program_started_in_a_kernel_is_no_descendant_and_is_reaped(tmp_path, monkeypatch):
    monkeypatch.setattr(notebook_context, "get_kernel_shell", object)
    account, log = server_account.get_current_account(), tmp_path / "log"
    with pytest.raises(FileNotFoundError):
        processes.launch_detached([str(tmp_path / "absent")], account, log, tmp_path)
    command = ["/bin/sh", "-c", 'echo "$WORD"; exec sleep 60']
    program = psutil.Process(processes.launch_detached(command, account, log, tmp_path, {"WORD": "started"}))
    try:
        assert psutil.Process() not in program.parents()
        assert program.pid in processes.list_launched_orphans()
        assert wait_until(log.read_text, 30, "the program's output") == "started\n"
    finally:
        program.kill()
    wait_until(lambda: program.pid not in processes.list_launched_orphans(), 30, "the program to be reaped")
