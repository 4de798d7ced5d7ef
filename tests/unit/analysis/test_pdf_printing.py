"""Printing with stand-ins for browsers that keep running, fail halfway, or are confined as a snap."""

import sys
from pathlib import Path

import psutil
import pytest

from labkit.analysis.report import pdf
from labkit.clusters.waiting import wait_until
from labkit.errors import LabkitError

FIRST_HALF = """#!/bin/sh
for page; do case $page in --print-to-pdf=*) target=${page#*=};; esac; done
echo %PDF >"$target"
"""
FINISH = 'echo %%EOF >>"$target"'
COMPLETE = b"%PDF\n%%EOF\n"


@pytest.fixture
def install_browser(tmp_path, monkeypatch):
    """Return a function that installs a browser, which writes half of a PDF and then runs some shell commands."""
    program = tmp_path / "browser"
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(pdf, "find_browser", lambda: str(program))

    def install(*commands):
        program.write_text(FIRST_HALF + "\n".join(commands))
        program.chmod(0o755)

    yield install
    assert not list(tmp_path.glob("labkit-*"))


def has_ended(pid):
    try:
        return psutil.Process(int(pid)).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.slow
def test_browser_that_stays_is_ended_with_its_child_once_the_file_is_complete(install_browser):
    install_browser("trap '' TERM INT", "sleep 200 &", "echo $$ $! >~/pids", "sleep 0.3", FINISH, "wait")
    assert pdf.convert_to_pdf(b"") == COMPLETE
    pids = (Path.home() / "pids").read_text().split()
    wait_until(lambda: all(map(has_ended, pids)), 30, "the browser's end")


@pytest.mark.slow
def test_browser_that_stays_may_clean_up(install_browser):
    install_browser("trap 'touch ~/cleaned; exit' TERM", "sleep 200 &", FINISH, "wait")
    assert pdf.convert_to_pdf(b"") == COMPLETE
    assert (Path.home() / "cleaned").exists()


def test_failure_leaves_no_pdf_of_an_earlier_page(install_browser, tmp_path):
    install_browser("exit 1")
    for name in ("report.html", "report.pdf"):
        (tmp_path / name).touch()
    with pytest.raises(LabkitError):
        pdf.print_to_pdf(tmp_path / "report.html")
    assert not (tmp_path / "report.pdf").exists()


@pytest.mark.parametrize("command", ["exit 0", pytest.param("sleep 200", marks=pytest.mark.slow)])
def test_incomplete_file_is_an_error(install_browser, monkeypatch, command):
    monkeypatch.setattr(pdf, "_DEADLINE_S", 0.5)
    install_browser(command)
    with pytest.raises(LabkitError):
        pdf.convert_to_pdf(b"")


@pytest.mark.skipif(sys.platform != "linux", reason="snaps exist only on Linux")
def test_snap_prints_a_page_of_a_hidden_folder(install_browser):
    install_browser('for f in "${page#file://}" "$target"; do case $f in ~/[!.]*) ;; *) exit 1;; esac; done', FINISH)
    page = Path.home() / ".local/report.html"
    page.parent.mkdir()
    page.touch()
    assert pdf.print_to_pdf(page).read_bytes() == COMPLETE


def test_printing_needs_no_home_directory(install_browser, monkeypatch, tmp_path):
    install_browser(FINISH)
    monkeypatch.setenv("HOME", str(tmp_path / "missing"))
    assert pdf.convert_to_pdf(b"") == COMPLETE
