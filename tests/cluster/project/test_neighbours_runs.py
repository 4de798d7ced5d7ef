"""A student opens runs that a neighbour has handed over."""

import csv
import shutil
from pathlib import Path

from fixtures.command_line import invoke
from fixtures.os_users import User

from labkit._internal import paths
from labkit.results.store import open_run

OPEN_ALL = """
import sys
from click.testing import CliRunner
from labkit.cli import main
for words in sys.argv[1:]:
    done = CliRunner().invoke(main, words.split(), color=True, catch_exceptions=False)
    print(done.exit_code, done.output.splitlines()[-1])
"""


def test_crafted_runs_cannot_overwrite_files_emit_escapes_or_hang(student: User, neighbour: User) -> None:
    sample = min((paths.sample_runs_folder() / "cpu-budget").iterdir())
    linked, named, endless = (neighbour.home / name for name in ("linked", "named", "endless"))
    for copy in (linked, named, endless):
        shutil.copytree(sample, copy, ignore=shutil.ignore_patterns("derived", "*.parquet"))
    assert student.run("/bin/sh", "-c", "echo mine > thesis").returncode == 0
    (linked / "derived").mkdir()
    (linked / "derived" / "blocks.csv").symlink_to(student.home / "thesis")
    record = (sample / "run.json").read_text(encoding="utf-8")
    (named / "run.json").write_text(record.replace("get-user", r"\u001b[2J"), encoding="utf-8")
    (endless / "run.json").write_text(record.rstrip()[:-1] + ', "digests": {"/dev/zero": ""}}', encoding="utf-8")
    aliases = ["a0: &a0 [x, x]", *(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]" for n in range(40))]
    (neighbour.home / "aliases.yaml").write_text("\n".join(aliases), encoding="utf-8")
    commands = [f"export {linked} --format blocks", f"report {named}", f"audit {endless}", "run failover -f /dev/zero"]
    commands += [f"run failover -f {neighbour.home}/aliases.yaml", "import k6 /dev/zero"]
    reasons = ("is a link", "control character", "inside the run", "larger than 1 MiB", "aliases", "larger than 16 MiB")
    output = student.python(OPEN_ALL, *commands).stdout.splitlines()
    for line, why in zip(output, reasons, strict=True):
        assert (line[:8], why in line, "\x1b" in line) == ("2 Error:", True, False), line
    assert (student.home / "thesis").read_text() == "mine\n"


def test_csv_export_escapes_names_that_look_like_formulas(tmp_path: Path) -> None:
    sample, theirs = min((paths.sample_runs_folder() / "cpu-budget").iterdir()), tmp_path / "formula"
    shutil.copytree(sample, theirs, ignore=shutil.ignore_patterns("derived"))
    run = open_run(theirs)
    run.update(blocks=[block.with_changes(workload="=1+1") for block in run.blocks])
    done = invoke("export", str(theirs), "--format", "blocks", "-o", str(tmp_path / "blocks.csv"))
    assert done.exit_code == 0, done.stderr
    cells = [cell for row in csv.reader((tmp_path / "blocks.csv").read_text().splitlines()) for cell in row]
    assert {cell[:2] for cell in cells if "=1+1" in cell} == {"'="}
