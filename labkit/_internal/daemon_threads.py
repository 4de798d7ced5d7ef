"""Calls in a daemon thread. Python would wait for a ThreadPoolExecutor's thread before it exits."""

import threading
from collections.abc import Callable
from concurrent.futures import Future


def call_in_daemon_thread[T](function: Callable[[], T], thread_name: str) -> Future[T]:
    """Start `function()` in a daemon thread, and return the future of its result or exception."""
    future = Future[T]()

    def call_and_set_result() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=call_and_set_result, name=thread_name, daemon=True).start()
    return future
