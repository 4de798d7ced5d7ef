"""Progress display: a bar in a terminal, a status line in a notebook, a few lines in a file."""

import contextlib
import io
import subprocess
import sys
from types import SimpleNamespace

import IPython.display
import nbformat
import pytest
from fixtures.kernel_sockets import list_papermill_arguments

from labkit._internal import progress, progress_displays
from labkit._internal.progress import Progress

pytestmark = pytest.mark.slow


class Terminal(io.StringIO):
    """A fake terminal that replaces standard error."""

    def isatty(self):
        return True


def test_bar_appears_after_its_delay_with_label_and_unit(monkeypatch):
    terminal = Terminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    monkeypatch.setattr(progress_displays, "DELAY_S", 3600)
    with Progress("seeding", 10, "users") as bar:
        bar.update(5)
    assert "seeding" not in terminal.getvalue()
    monkeypatch.setattr(progress_displays, "DELAY_S", 0)
    with Progress("seeding", 10, "users") as bar:
        bar.update(5)
        assert "seeding" in terminal.getvalue()
        assert "users" in terminal.getvalue()


def test_bar_shows_whole_seconds_and_always_a_total(monkeypatch):
    """The total grows when a search takes longer than estimated."""
    monkeypatch.setattr(progress_displays, "DELAY_S", 0)
    terminal = Terminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    with Progress("measuring", 36.0, "s") as bar:
        for done in (2.2866870550001295, 35.9, 42.0):
            bar.update(done)
            bar._shows._bar.refresh()  # otherwise the bar redraws at most ten times a second
    shown = terminal.getvalue()
    for text in ("2 of 36 s", "36 of 36 s", "42 of 42 s"):
        assert text in shown
    assert "?" not in shown
    assert "2.28" not in shown


@pytest.mark.parametrize("module", ["labkit.cli", "labkit.loadgen.generator.generator_pool", "labkit.loadgen.dataset"])
def test_cli_and_load_generator_import_no_heavy_libraries(module):
    heavy = sorted({"pandas", "matplotlib", "scipy", "IPython", "faker", "docker"})
    script = f"import sys, {module}; print(sorted(set({heavy}) & set(sys.modules)))"
    assert subprocess.check_output([sys.executable, "-c", script], text=True, timeout=60).strip() == "[]"


def test_finished_bar_reaches_100_percent_and_interrupted_bar_does_not(monkeypatch):
    monkeypatch.setattr(progress_displays, "DELAY_S", 0)
    monkeypatch.setattr(sys, "stderr", terminal := Terminal())
    with pytest.raises(KeyboardInterrupt), Progress("measuring", 36.0, "s"):
        raise KeyboardInterrupt
    assert "100%" not in terminal.getvalue()
    with Progress("measuring", 36.0, "s") as bar:
        bar.update(30.0)
    assert "100%" in terminal.getvalue()


@pytest.fixture
def lines(monkeypatch):
    """Imitate an interactive notebook, and return the list of all that it has displayed."""
    lines = []

    def show(data, **_):
        lines.append(data["text/html"])
        return SimpleNamespace(update=show)

    kernel = SimpleNamespace(get_parent=lambda: {"content": {"allow_stdin": True}})
    monkeypatch.setattr(IPython, "get_ipython", lambda: SimpleNamespace(kernel=kernel))
    monkeypatch.setattr(IPython.display, "display", show)
    return lines


def test_notebook_announces_a_longer_time_if_work_is_added_or_takes_longer(lines, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(progress_displays, "time", clock)
    with Progress("measuring", 11, "s") as bar:
        clock.monotonic = lambda: 1.0
        bar.add_to_total(-11)  # a load replaces its estimate in two steps
        assert "(11 s)" in lines[-1]
        clock.monotonic = lambda: 3.0
        bar.add_to_total(19)
        assert "(22 s)" in lines[-1]
        clock.monotonic = lambda: 40.0
        bar.update(9)
        assert "(50 s)" in lines[-1]


def test_notebook_shows_the_current_task_immediately_and_then_its_outcome(lines):
    with progress.show_step_in_notebook("creating <3> servers", about_s=5):
        assert "creating &lt;3&gt; servers (5 s)" in lines[-1]
    assert "✓" in lines[-1]
    with contextlib.suppress(KeyboardInterrupt), Progress("measuring 4 trials", 4, "trials", about_s=30):
        with progress.show_step_in_notebook("cutting the link", about_s=2):
            assert "measuring 4 trials (30 s)" in lines[-1]
            assert "cutting the link (2 s)" in lines[-1]
        assert "cutting" not in lines[-1]
        raise KeyboardInterrupt
    assert "stopped" in lines[-1]


def test_redirected_output_gets_a_few_lines_for_the_outermost_long_task(monkeypatch):
    monkeypatch.setattr(sys, "stderr", log := io.StringIO())
    monkeypatch.setattr(progress_displays, "DELAY_S", 3600)
    with Progress("reading", 2, "runs") as bar:
        bar.update(1)
    monkeypatch.setattr(progress_displays, "DELAY_S", 0)
    monkeypatch.setattr(progress_displays, "_MIN_LINE_INTERVAL_S", 0)
    with Progress("measuring", 240.0, "s") as bar:
        for done in range(0, 240, 4):
            with Progress("seeding", 10, "users") as inner:
                inner.update(5)
            bar.update(done)
    printed = [line.split(",")[0].removeprefix("measuring: ") for line in log.getvalue().splitlines()]
    assert printed == ["about 4 min", "25 %", "50 %", "75 %", "100 %"]


def test_notice_under_papermill_appears_in_the_job_log_and_the_notebook(tmp_path, monkeypatch) -> None:
    monkeypatch.delenv("PYTEST_CURRENT_TEST")  # with it, ipykernel's streams have no descriptor
    cell = nbformat.v4.new_code_cell(
        "from labkit._internal.notices import print_notice\nprint_notice('waiting for the cluster')"
    )
    nbformat.write(nbformat.v4.new_notebook(cells=[cell]), job := tmp_path / "job.ipynb")
    words = [sys.executable, *list_papermill_arguments(), job, job, "-k", "python3", "-l", "python"]
    log = subprocess.run(words, capture_output=True, text=True, timeout=120, check=True).stderr
    assert log.count("waiting for the cluster\n") == 1
    assert "waiting for the cluster" in nbformat.read(job, 4).cells[0].outputs[0].text
