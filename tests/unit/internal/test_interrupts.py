"""SIGTERM raises once, like Ctrl-C, and ends the process at once when nothing is running."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner

from labkit import cli
from labkit._internal import interrupts
from labkit.loadgen.generator.generator_pool import LoadInterrupted


def terminate() -> None:
    os.kill(os.getpid(), signal.SIGTERM)


def test_sigterm_raises_once_and_a_second_one_does_not_interrupt_cleanup() -> None:
    done = []

    def run_until_terminated() -> None:
        with interrupts.raise_on_sigterm(then_end=False), interrupts.raise_on_sigterm():
            try:
                terminate()
            finally:
                terminate()
                done.append("tidied up")

    with pytest.raises(KeyboardInterrupt) as caught:
        run_until_terminated()
    assert done == ["tidied up"]
    assert interrupts.describe_interrupt(caught.value) == "interrupted by SIGTERM"
    assert interrupts.interrupt_exit_code(caught.value) == 143


def test_deferred_sigterm_is_raised_after_cleanup_finishes() -> None:
    done = []

    def run_until_terminated() -> None:
        with interrupts.raise_on_sigterm(then_end=False), interrupts.defer_sigterm():
            with interrupts.defer_sigterm():
                terminate()
            done.append("tidied up")

    with pytest.raises(interrupts.Terminated):
        run_until_terminated()
    assert done == ["tidied up"]


def test_exit_code_follows_the_signal_that_interrupted_the_load() -> None:
    for first, code in ((interrupts.Terminated(), 143), (KeyboardInterrupt(), 130)):
        with pytest.raises(LoadInterrupted) as caught:
            raise LoadInterrupted([]) from first
        assert interrupts.interrupt_exit_code(caught.value) == code


def test_command_exits_with_143_on_sigterm(monkeypatch: pytest.MonkeyPatch) -> None:
    @click.command("wait")
    def wait() -> None:
        terminate()
        raise AssertionError("it was not interrupted")

    monkeypatch.setitem(cli.main.commands, "wait", wait)
    done = CliRunner().invoke(cli.main, ["wait"])
    assert done.exit_code == 143
    assert done.stderr == "interrupted by SIGTERM; `labkit status` shows what is running\n"


@pytest.fixture
def another_handler() -> Iterator[list[int]]:
    """Install an application's own SIGTERM handler and yield the signals that it receives."""
    got: list[int] = []
    before = signal.signal(signal.SIGTERM, lambda number, _: got.append(number))
    yield got
    signal.signal(signal.SIGTERM, before)


def test_existing_sigterm_handler_is_kept(another_handler: list[int]) -> None:
    with interrupts.raise_on_sigterm():
        terminate()
    assert another_handler == [signal.SIGTERM]


def run_script(script: str) -> subprocess.CompletedProcess[str]:
    """Run a script in a new process, where no other test's load or drill holds the handler."""
    imports = "import contextlib, os, signal, threading, time\nfrom labkit._internal import interrupts\n"
    return subprocess.run(
        [sys.executable, "-c", imports + script], capture_output=True, text=True, timeout=30, check=False
    )


def test_handler_is_removed_after_its_last_use_unless_the_program_has_replaced_it() -> None:
    done = run_script("""
first, second = contextlib.ExitStack(), contextlib.ExitStack()
first.enter_context(interrupts.raise_on_sigterm())
second.enter_context(interrupts.raise_on_sigterm())
first.close()
assert callable(signal.getsignal(15))
interrupts.register_cleanup(print)
second.close()
assert callable(signal.getsignal(15))
interrupts.unregister_cleanup(print)
assert signal.getsignal(15) is signal.SIG_DFL

with interrupts.raise_on_sigterm():
    signal.signal(15, print)
assert signal.getsignal(15) is print
""")
    assert done.returncode == 0, done.stderr


def test_forked_child_dies_from_an_immediate_sigterm_without_running_its_parents_cleanup() -> None:
    done = run_script("""
interrupts.register_cleanup(print)
with interrupts.raise_on_sigterm():
    for _ in range(10):
        if not (child := os.fork()):
            time.sleep(20)
            os._exit(0)
        os.kill(child, 15)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -15
    os.kill(os.getpid(), 15)
""")
    assert (done.returncode, done.stdout.count("SIGTERM")) == (-signal.SIGTERM, 1), done.stderr


def test_sigterm_that_another_thread_deferred_ends_the_script() -> None:
    done = run_script("""
def clean_up():
    with interrupts.defer_sigterm():
        deferring.set()
        signalled.wait(20)
        print("finished", flush=True)

deferring, signalled = threading.Event(), threading.Event()
with interrupts.raise_on_sigterm():
    threading.Thread(target=clean_up).start()
    deferring.wait(20)
    signal.raise_signal(15)
    signalled.set()
    time.sleep(20)
""")
    assert (done.returncode, done.stdout, done.stderr) == (-signal.SIGTERM, "finished\n", "")


IDLE = """
from labkit._internal import interrupts
interrupts.register_cleanup(print)
"""
DRIVING = """
with interrupts.raise_on_sigterm():
    try:
        os.kill(os.getpid(), 15)
    finally:
        print("interrupted")
"""


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("os.kill(os.getpid(), 15)", ["SIGTERM ended its process"]),
        (DRIVING, ["interrupted", "SIGTERM ended its process"]),
    ],
)
def test_script_dies_from_sigterm_after_running_its_cleanup(script: str, expected: list[str]) -> None:
    words = [sys.executable, "-c", f"import os\n{IDLE}\n{script}\nprint('it went on')"]
    done = subprocess.run(words, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == -signal.SIGTERM, done.stderr
    assert done.stdout.splitlines() == expected


WRITING = """
import io, os, sys
from labkit._internal import interrupts

class Pipe(io.RawIOBase):
    def writable(self):
        return True

    def write(self, text):
        os.kill(os.getpid(), 15)
        return len(text)

interrupts.register_cleanup(lambda why: None)
sys.stdout = io.TextIOWrapper(io.BufferedWriter(Pipe()))
print("half a line", flush=True)
"""


def test_sigterm_during_a_write_to_stdout_still_ends_the_script() -> None:
    done = subprocess.run([sys.executable, "-c", WRITING], capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == -signal.SIGTERM, done.stderr


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_deferred_interrupt_is_raised_after_the_block_and_is_not_blocked_in_a_new_process(number):
    handler, exit_codes = signal.getsignal(signal.SIGINT), []

    def run_until_interrupted():
        with interrupts.raise_on_sigterm(then_end=False), interrupts.defer_interrupts():
            signal.raise_signal(number)
            exit_codes.append(subprocess.run(["/bin/sh", "-c", f"kill -{number:d} $$"], check=False).returncode)

    with pytest.raises(KeyboardInterrupt) as caught:
        run_until_interrupted()
    assert exit_codes == [-number]
    assert interrupts.find_interrupt_signal(caught.value) == number
    assert signal.getsignal(signal.SIGINT) is handler


RESTORING = """
import sys

@interrupts.restoring_block
def change(name, on_entry=int, on_exit=int):
    on_entry()
    print("changed", name, flush=True)
    try:
        yield
    finally:
        on_exit()
        print("restored", name, flush=True)

def terminate():
    signal.raise_signal(15)
"""
NESTED = ["changed outer", "changed inner", "restored inner", "restored outer"]
NESTED_PROGRAMS = {
    "in the body": "with change('outer'), change('inner'): terminate()",
    "in a load": "with change('outer'), change('inner'), interrupts.raise_on_sigterm(): terminate()",
    "on entry": "with change('outer'), change('inner', on_entry=terminate): print('the body ran')",
    "on exit": "with change('outer'), change('inner', on_exit=terminate): pass",
    "repeated": "with change('outer', on_exit=terminate), change('inner', on_exit=terminate): terminate()",
    "after Ctrl-C": "with change('outer'), change('inner', on_exit=terminate): signal.raise_signal(2)",
    "left open": """
stack = contextlib.ExitStack()
stack.enter_context(change('outer'))
stack.enter_context(change('inner'))
terminate()""",
    "in a coroutine": """
import asyncio
async def main():
    with change('outer'), change('inner'):
        threading.Thread(target=os.kill, args=(os.getpid(), 15)).start()
        await asyncio.sleep(20)
asyncio.run(main())""",
}


@pytest.mark.parametrize("program", NESTED_PROGRAMS)
def test_restoring_blocks_end_from_the_inside_out_before_sigterm_ends_the_script(program: str) -> None:
    done = run_script(f"{RESTORING}\n{NESTED_PROGRAMS[program]}\nprint('it went on')")
    assert (done.returncode, done.stdout.splitlines()) == (-signal.SIGTERM, NESTED), done.stderr


def test_sigterm_waits_for_a_restoring_block_of_another_thread() -> None:
    program = """
def work():
    with change("in a thread"):
        entered.set()
        threading.main_thread().join(20)

entered = threading.Event()
with change("outer"):
    threading.Thread(target=work).start()
    entered.wait(20)
    terminate()
"""
    done = run_script(RESTORING + program)
    assert done.returncode == -signal.SIGTERM, done.stderr
    assert done.stdout.splitlines()[2:] == ["restored outer", "restored in a thread"]


def test_failed_restore_after_sigterm_is_reported_and_the_outer_block_still_restores() -> None:
    done = run_script(RESTORING + "with change('outer'), change('inner', on_exit=lambda: 1 / 0): terminate()")
    assert (done.returncode, done.stdout.splitlines()[-1]) == (-signal.SIGTERM, "restored outer")
    assert "ZeroDivisionError" in done.stderr


def test_programs_own_handler_decides_how_a_restoring_block_ends() -> None:
    program = "signal.signal(15, lambda *_: sys.exit(7))\nwith change('outer'), change('inner'): terminate()"
    done = run_script(RESTORING + program)
    assert (done.returncode, done.stdout.splitlines()) == (7, NESTED), done.stderr
