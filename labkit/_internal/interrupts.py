"""Handles SIGTERM like Ctrl-C, so that labkit cleans up before it exits.

Batch systems, `timeout` and systemd send SIGTERM, often twice, and then wait only briefly.

Inside `raise_on_sigterm()`, SIGTERM raises Terminated in the main thread. Terminated is a KeyboardInterrupt, so code
that cleans up after Ctrl-C also does so after SIGTERM. Later signals are ignored, because they would interrupt the
cleanup. Outside such a block, SIGTERM calls `run_cleanups` and then ends the process.

The process ends with the outermost such block, so a with-block that changes a server around the user's code must be one
too. Declare it with `restoring_block`.

The handler is installed only while the main thread has a block open or a cleanup is registered, and a forked child does
not inherit it. Unlike the default action, a Python handler cannot end a process that is busy in compiled code.
A program that has its own SIGTERM handler keeps it and is not affected.
"""

import contextlib
import functools
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from types import FrameType
from typing import Any

from labkit._internal import exit_hooks, notebook_context, orphaned_kernel


class Terminated(KeyboardInterrupt):
    """Raised in the main thread when the process receives SIGTERM."""


@dataclass
class _SigtermState:
    open_blocks: int = 0
    """The number of open `raise_on_sigterm()` blocks."""
    deferring_blocks: int = 0
    """The number of open `defer_sigterm()` blocks."""
    main_thread_blocks: int = 0
    """The number of open blocks of either kind that the main thread has entered."""
    is_pending: bool = False
    """Whether SIGTERM arrived inside `defer_sigterm()`."""
    raised: bool = False
    """Whether a SIGTERM is already being handled, in which case further ones are ignored."""
    cleanups: list[Callable[[str], object]] = field(default_factory=list)
    """The callbacks that were registered with `register_cleanup`."""


_state = _SigtermState()
_masks_before_fork: dict[int, set[int]] = {}
"""The signal mask of each thread that is forking, by thread id."""


@contextlib.contextmanager
def raise_on_sigterm(*, then_end: bool = True) -> Iterator[None]:
    """Raise Terminated on SIGTERM inside the with-block. Blocks may be nested.

    If SIGTERM was received, leaving the outermost block kills the process with that signal. With `then_end=False` the
    process keeps running, and the code that catches Terminated decides how to continue.
    """
    with _hold_handler() as state:
        state.open_blocks += 1
        try:
            yield
        finally:
            state.open_blocks -= 1
            if not state.open_blocks and state.raised:
                state.raised = False
                if then_end:
                    _raise_or_exit()


@contextlib.contextmanager
def defer_sigterm() -> Iterator[None]:
    """Delay SIGTERM until the with-block ends, so that a cleanup can finish. Ctrl-C is still raised at once."""
    with _hold_handler() as state:
        state.deferring_blocks += 1
        try:
            yield
        finally:
            state.deferring_blocks -= 1
            if not state.deferring_blocks and state.is_pending:
                state.is_pending = False
                _raise_or_exit()


@contextlib.contextmanager
def defer_interrupts() -> Iterator[None]:
    """Delay Ctrl-C and SIGTERM until the with-block ends. Start a process and register its cleanup inside the block.

    An interrupt inside `subprocess.Popen()` would lose the new process, which could then be neither stopped nor reaped.
    The handlers are replaced because blocking the signals would also block them in the new process. A signal
    without a Python handler is not delayed.
    """
    received: dict[int, FrameType | None] = {}

    def restore(number: int, handler: Callable[[int, FrameType | None], object]) -> None:
        signal.signal(number, handler)
        if number in received:
            handler(number, received[number])

    with contextlib.ExitStack() as replaced:
        if _is_main_thread():  # no other thread is ever interrupted
            for number in (signal.SIGINT, signal.SIGTERM):
                if callable(handler := signal.getsignal(number)):
                    replaced.callback(restore, number, handler)
                    signal.signal(number, received.__setitem__)
        yield


def restoring_block[**P, T](generator: Callable[P, Iterator[T]]) -> Callable[P, contextlib.AbstractContextManager[T]]:
    """Decorate like `contextlib.contextmanager`, for a with-block that makes a change and has to undo it.

    SIGTERM raises Terminated in the block's body, and waits for the code before and after the `yield`. If the main
    thread leaves the block open, as an ExitStack across notebook cells does, it ends as failed when Python exits.
    """

    @contextlib.contextmanager
    @functools.wraps(generator)
    def open_block(*args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        block = contextlib.contextmanager(generator)(*args, **kwargs)
        with contextlib.ExitStack() as stack:
            with defer_sigterm():
                stack.enter_context(raise_on_sigterm())
                if _is_main_thread():  # Python waits for any other thread to leave its block
                    abandon = functools.partial(stack.__exit__, SystemExit, SystemExit(), None)
                    exit_hooks.register(abandon)
                    stack.callback(exit_hooks.unregister, abandon)
                value = block.__enter__()
                stack.push(functools.partial(_leave_block, block))
            yield value

    return open_block


def _leave_block(block: contextlib.AbstractContextManager[object], *error: Any) -> bool | None:
    with defer_sigterm():
        try:
            return block.__exit__(*error)
        except Exception:
            if _state.raised or _state.is_pending:  # The process will end before Python reports the failed undo.
                traceback.print_exc()
            raise


def register_cleanup(cleanup: Callable[[str], object]) -> None:
    """Register a callback that releases a long-lived resource, such as a demo's servers, on SIGTERM.

    The callback receives the reason for the cleanup, such as "SIGTERM ended its process".
    """
    _state.cleanups.append(cleanup)
    _update_handler()


def unregister_cleanup(cleanup: Callable[[str], object]) -> None:
    """Remove a callback of `register_cleanup`, if it is registered."""
    with contextlib.suppress(ValueError):
        _state.cleanups.remove(cleanup)
    _update_handler()


def run_cleanups(reason: str) -> None:
    """Call the registered cleanups to release resources that will not be used again."""
    for cleanup in list(_state.cleanups):  # a cleanup may unregister itself
        cleanup(reason)


def find_interrupt_signal(error: BaseException) -> signal.Signals:
    """Return the signal behind an interrupt: SIGTERM if Terminated is in its exception chain, else SIGINT."""
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, Terminated):
        cause = cause.__cause__ or cause.__context__
    return signal.SIGTERM if cause is not None else signal.SIGINT


def describe_interrupt(error: BaseException) -> str:
    """Describe an interrupt, for example `interrupted by Ctrl-C`."""
    return f"interrupted by {'SIGTERM' if find_interrupt_signal(error) is signal.SIGTERM else 'Ctrl-C'}"


def interrupt_exit_code(error: BaseException) -> int:
    """Return the shell's conventional exit code for an interrupt: 130 for Ctrl-C, 143 for SIGTERM."""
    return 128 + find_interrupt_signal(error)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


@contextlib.contextmanager
def _hold_handler() -> Iterator[_SigtermState]:
    """Keep the handler installed during a with-block of the main thread. Blocks may end in any order.

    Yields the current state, so that a forked child that leaves its parent's block does not change its own state.
    """
    state = _state
    if not _is_main_thread():
        yield state
        return
    state.main_thread_blocks += 1
    try:
        _update_handler()
        yield state
    finally:
        state.main_thread_blocks -= 1
        _update_handler()


def _update_handler() -> None:
    """Install the handler if it is needed, or else restore the default action. Only the main thread can do either."""
    if not _is_main_thread():
        return
    is_needed = _state.main_thread_blocks or _state.cleanups or _state.raised
    handler = signal.getsignal(signal.SIGTERM)
    if is_needed and handler is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _on_sigterm)
        orphaned_kernel.signal_if_orphaned(is_enabled=True)
    elif not is_needed and handler is _on_sigterm:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        orphaned_kernel.signal_if_orphaned(is_enabled=False)


def _on_sigterm(number: int, frame: FrameType | None) -> None:
    del number, frame
    if _state.raised:
        return
    if _state.deferring_blocks:
        _state.is_pending = True
    else:
        _raise_or_exit()


def _raise_or_exit() -> None:
    if not _is_main_thread():
        os.kill(os.getpid(), signal.SIGTERM)  # Python runs the handler in the main thread.
    elif not _state.open_blocks:
        _exit_by_sigterm()
    elif not _state.raised:
        _state.raised = True
        if (shell := notebook_context.get_kernel_shell()) and (loop := getattr(shell.kernel, "io_loop", None)):
            loop.add_callback(_end_open_blocks)  # runs once the current cell has ended
        raise Terminated


def _end_open_blocks() -> None:
    """End the blocks and loads of earlier cells, and so the process. A Jupyter kernel would survive Terminated."""
    if _state.raised:
        exit_hooks.run_callbacks()


def _exit_by_sigterm() -> None:
    _state.raised = True  # ignore a second SIGTERM during the cleanup
    run_cleanups("SIGTERM ended its process")
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(RuntimeError):  # the signal arrived during a write to this stream
            stream.flush()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    os.kill(os.getpid(), signal.SIGTERM)


def _block_sigterm_before_fork() -> None:
    """Block SIGTERM until the child has reset its handler. Python would discard a signal that arrived before that."""
    if signal.getsignal(signal.SIGTERM) is _on_sigterm:
        _masks_before_fork[threading.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})


def _restore_mask_after_fork() -> None:
    mask = _masks_before_fork.pop(threading.get_ident(), None)
    if mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _reset_in_child() -> None:
    """Discard the parent's blocks and cleanups, which would stop the parent's servers, and remove the handler."""
    global _state
    _state = _SigtermState()
    _update_handler()
    _restore_mask_after_fork()


if hasattr(os, "register_at_fork"):  # Windows does not fork
    os.register_at_fork(
        before=_block_sigterm_before_fork, after_in_parent=_restore_mask_after_fork, after_in_child=_reset_in_child
    )
