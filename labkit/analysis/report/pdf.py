"""Prints a report to PDF with a locally installed Chromium, Chrome or Edge."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from labkit._internal.remedies import Remedy
from labkit.errors import LabkitError

_BROWSERS = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable", "chrome", "microsoft-edge")
_MAC_BROWSERS = ("Google Chrome", "Chromium", "Microsoft Edge")
_MAC_APPLICATION_FOLDERS = ("/Applications", "~/Applications")
_DEADLINE_S = 120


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
    program = find_browser()
    target = page.with_suffix(".pdf")
    target.unlink(missing_ok=True)
    with tempfile.TemporaryDirectory(prefix="labkit-") as profile:
        options = ["--headless", "--no-pdf-header-footer", f"--user-data-dir={profile}", f"--print-to-pdf={target}"]
        if hasattr(os, "geteuid") and os.geteuid() == 0:
            options.append("--no-sandbox")  # Chromium refuses to run as root otherwise; the page is our own
        try:
            process = subprocess.run(
                [program, *options, page.resolve().as_uri()],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=_DEADLINE_S,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise LabkitError(f"{program} did not convert {page} to PDF within {_DEADLINE_S} s") from error
    if not target.exists():
        raise LabkitError(f"{program} failed to convert {page} to PDF: {process.stderr.strip()[-400:]}")
    return target
