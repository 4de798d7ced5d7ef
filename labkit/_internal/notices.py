"""labkit's logger, and the messages that it prints beside a progress bar."""

import logging
import sys

from labkit._internal.notice_records import print_and_record, record_notice
from labkit._internal.progress_displays import active_displays, write_to_job_log

log = logging.getLogger("labkit")
"""labkit's logger. Progress messages go to it at level INFO, which Python hides by default."""


def print_notice(text: str, *, stderr: bool = False, in_hand_in: bool = False) -> None:
    """Print a message to stdout or stderr immediately, clearing any progress bar first.

    A hand-in leaves the message out. Set `in_hand_in` for a result, or for a warning about the measurement.
    """
    for bar in active_displays:
        bar.clear()
    write_to_job_log(text)
    print_and_record(text, sys.stderr if stderr else sys.stdout, in_hand_in=in_hand_in)


def print_to_stderr(text: str, *, in_hand_in: bool = False) -> None:
    """Print a message that must stay out of a run's report, which captures only stdout. See `print_notice`."""
    for bar in active_displays:
        bar.clear()
    if not write_to_job_log(text):
        print_and_record(text, sys.stderr, in_hand_in=in_hand_in)


def log_notice(message: str, *arguments: object) -> None:
    """Log a warning that a hand-in leaves out. For a warning about the measurement, use `log.warning`."""
    log.warning(message, *arguments, stacklevel=2)
    configured = [*log.handlers, *(logging.root.handlers if log.propagate else ())]
    for handler in configured or [logging.lastResort]:
        if handler and handler.level <= logging.WARNING and log.isEnabledFor(logging.WARNING):
            text = message % arguments if arguments else message
            record_notice(text, getattr(handler, "stream", None), whole_line=bool(configured))


def wait_for_enter(prompt: str) -> None:
    """Wait for the user with `input()`. A hand-in leaves out the prompt and the reply."""
    input(prompt)
    record_notice(prompt, sys.stdout, whole_line=True)
