"""Prints a report to PDF with a locally installed Chromium, Chrome or Edge."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from labkit._internal import interrupts
from labkit._internal.remedies import Remedy
from labkit.errors import LabkitError

_BROWSERS = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable", "chrome", "microsoft-edge")
_MAC_BROWSERS = ("Google Chrome", "Chromium", "Microsoft Edge")
_MAC_APPLICATION_FOLDERS = ("/Applications", "~/Applications")
_DEADLINE_S = 120
_EXIT_DEADLINE_S = 2
_POLL_INTERVAL_S = 0.1


def find_browser() -> str:
    """Return the path of Chromium, Chrome or Edge, on PATH or among a Mac's applications. Raises LabkitError."""
    applications = [
        os.path.expanduser(f"{folder}/{name}.app/Contents/MacOS/{name}")  # noqa: PTH111 - Path raises without a home
        for name in _MAC_BROWSERS
        for folder in _MAC_APPLICATION_FOLDERS
    ]
    program = next((path for name in (*_BROWSERS, *applications) if (path := shutil.which(name))), None)
    if program is None:
        install = Remedy("install", system="chromium")
        raise LabkitError("a PDF is printed by Chromium, Chrome or Edge, and none of them was found", remedy=install)
    return program


def print_to_pdf(page: Path) -> Path:
    """Print an HTML file to a PDF next to it and return the PDF's path.

    Raises LabkitError if there is no browser or printing fails.
    """
    target = page.with_suffix(".pdf")
    target.unlink(missing_ok=True)  # After a failure, an earlier page's PDF must not pass for this one's.
    target.write_bytes(convert_to_pdf(page.read_bytes()))
    return target


def convert_to_pdf(html: bytes) -> bytes:
    """Return a self-contained HTML page as a PDF. Raises LabkitError if there is no browser or printing fails."""
    program = find_browser()
    is_main_thread = threading.current_thread() is threading.main_thread()  # SIGTERM cannot interrupt any other thread
    sigterm_handling = interrupts.raise_on_sigterm() if is_main_thread else contextlib.nullcontext()
    with sigterm_handling, _make_print_folder() as folder, _make_temporary_folder() as profile:
        page, target, log = (Path(folder, name).resolve() for name in ("page.html", "page.pdf", "browser.log"))
        page.write_bytes(html)
        options = ["--headless", "--no-pdf-header-footer", f"--user-data-dir={profile}", f"--print-to-pdf={target}"]
        if hasattr(os, "geteuid") and os.geteuid() == 0:
            options.append("--no-sandbox")  # Chromium refuses to run as root otherwise; the page is our own
        deadline = time.monotonic() + _DEADLINE_S
        with _run_browser([program, *options, page.as_uri()], log) as browser:
            # On macOS, Chrome can keep running after it has written the file.
            while browser.poll() is None and not _is_complete_pdf(target):
                if time.monotonic() > deadline:
                    raise LabkitError(f"{program} did not convert the page to PDF within {_DEADLINE_S} s")
                time.sleep(_POLL_INTERVAL_S)
        if not _is_complete_pdf(target):
            messages = log.read_text(encoding="utf-8", errors="replace").strip()[-400:]
            raise LabkitError(f"{program} failed to convert the page to PDF: {messages or 'it wrote no complete file'}")
        return target.read_bytes()


def _make_print_folder() -> tempfile.TemporaryDirectory[str]:
    """Create a folder for the page and its PDF.

    Ubuntu's Chromium is a snap. It has its own /tmp, and can read the home directory except for its hidden folders.
    """
    if sys.platform == "linux":
        with contextlib.suppress(OSError, RuntimeError):  # The home directory is read-only, or there is none.
            return _make_temporary_folder(Path.home())
    return _make_temporary_folder()


def _make_temporary_folder(parent: Path | None = None) -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="labkit-", dir=parent, ignore_cleanup_errors=True)


def _is_complete_pdf(file: Path) -> bool:
    try:
        return file.read_bytes().rstrip().endswith(b"%%EOF")
    except FileNotFoundError, PermissionError:  # Windows can lock a file while it is being written.
        return False


@contextlib.contextmanager
def _run_browser(command: Sequence[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a browser in its own process group, and end that group after the with-block."""
    with contextlib.ExitStack() as cleanup:
        with interrupts.defer_interrupts(), log.open("wb") as messages:
            browser = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=messages, start_new_session=True
            )
            cleanup.callback(_end_browser, browser)
        yield browser


def _end_browser(browser: subprocess.Popen[bytes]) -> None:
    """Let a browser exit and remove its temporary files, if need be after SIGTERM. Then kill its other processes."""
    try:
        with contextlib.suppress(subprocess.TimeoutExpired):
            browser.wait(_EXIT_DEADLINE_S)
        browser.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            browser.wait(_EXIT_DEADLINE_S)
    finally:
        if hasattr(os, "killpg"):
            with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies
                os.killpg(browser.pid, signal.SIGKILL)
        browser.kill()
        browser.wait()
