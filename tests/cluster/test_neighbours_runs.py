"""A student opens runs that a neighbour has handed over."""

from __future__ import annotations

import shutil

from fix_neighbours import User

from labkit import paths

OPEN_ALL = """
import sys
from click.testing import CliRunner
from labkit.cli import main
for words in sys.argv[1:]:
    done = CliRunner().invoke(main, words.split(), color=True, catch_exceptions=False)
    print(done.exit_code, done.output.splitlines()[-1])
"""


def test_they_overwrite_nothing_reach_no_terminal_and_come_to_an_end(student: User, neighbour: User) -> None:
    sample = min((paths.sample_runs() / "cpu-budget").iterdir())
    linked, named, endless = (neighbour.home / name for name in ("linked", "named", "endless"))
    for copy in (linked, named, endless):
        shutil.copytree(sample, copy, ignore=shutil.ignore_patterns("derived", "*.parquet"))
    assert student.run("/bin/sh", "-c", "echo mine > thesis").returncode == 0
    (linked / "derived").mkdir()
    (linked / "derived" / "blocks.csv").symlink_to(student.home / "thesis")
    record = (sample / "run.json").read_text(encoding="utf-8")
    (named / "run.json").write_text(record.replace("get-user", r"\u001b[2J"), encoding="utf-8")
    (endless / "run.json").write_text(record.rstrip()[:-1] + ', "digests": {"/dev/zero": ""}}', encoding="utf-8")
    commands = [f"export {linked} --format blocks", f"report {named}", f"audit {endless}", "run failover -f /dev/zero"]
    said = student.python(OPEN_ALL, *commands).stdout.splitlines()
    for line, why in zip(said, ("is a link", "control character", "inside the run", "larger than 1 MiB"), strict=True):
        assert (line[:8], why in line, "\x1b" in line) == ("2 Error:", True, False), line
    assert (student.home / "thesis").read_text() == "mine\n"
