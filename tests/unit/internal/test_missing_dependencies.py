"""A dependency may be missing, for example after `git pull`."""

import subprocess
import sys


def run_without(package: str, program: str) -> subprocess.CompletedProcess[str]:
    """Run a program in a Python from which the package is hidden."""
    script = f"import sys; sys.modules[{package!r}] = None; {program}"
    return subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60)


def test_command_prints_one_line_with_the_install_command() -> None:
    ended = run_without("pydantic", "from labkit.cli import main; main(['report', 'latest'])")
    assert ended.returncode == 2
    (line,) = ended.stderr.splitlines()
    assert "pydantic" in line
    assert "`make install`" in line


def test_library_raises_the_usual_error() -> None:
    last_line = run_without("pydantic", "import labkit; labkit.ReadScaling").stderr.splitlines()[-1]
    assert last_line.startswith("ModuleNotFoundError")
    assert "pydantic" in last_line
