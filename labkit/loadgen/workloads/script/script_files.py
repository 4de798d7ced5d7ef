"""Loads a workload's files: a weighted mix of pgbench scripts (`a.sql@3,b.sql@1`), or a setup file."""

import difflib
import os
import re
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from labkit._internal import paths
from labkit._internal.input_files import read_text
from labkit._internal.sql_tokens import NAME_PATTERN
from labkit.errors import BadInput
from labkit.loadgen.workloads.script.builtin_scripts import EXAMPLE_SCRIPTS, EXAMPLE_SETUPS, PGBENCH_BUILTIN_SCRIPTS
from labkit.loadgen.workloads.script.parser import parse_script, parse_setup
from labkit.loadgen.workloads.script.steps import Script
from labkit.loadgen.workloads.script.values import Value

MAX_SCRIPTS = 128
MAX_SCRIPT_MIB, _MAX_SETUP_MIB = 16, 128
WEIGHTS_FILE = "weights.txt"
"""The file that lists the scripts of a workload folder as pgbench arguments, one `-f a.sql@3` per line."""
_UNPRINTABLE = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")
"""Control characters, and the surrogates that represent non-UTF-8 bytes in a path."""


@dataclass(frozen=True)
class ScriptMix:
    """Parsed scripts with their weights. `name` is the label in reports; `texts` holds (name, source text) pairs."""

    name: str
    scripts: tuple[Script, ...]
    weights: tuple[int, ...]
    texts: tuple[tuple[str, str], ...]

    @property
    def is_built_in(self) -> bool:
        """Whether all scripts are pgbench's built-in ones, which need only pgbench's tables."""
        return all(script.name in PGBENCH_BUILTIN_SCRIPTS for script in self.scripts)


def read_script_mix(workload: str, defined: Collection[str] = (), other_workloads: Collection[str] = ()) -> ScriptMix:
    """Load the scripts of `workload`: a folder, or paths and built-in names, as in `a.sql@3,select-only@1`.

    `defined` lists the predefined variables. `other_workloads` lists the workloads that are not scripts, for error
    messages. Raises BadInput with every problem of every script.
    """
    problems: list[str] = []
    scripts, weights, texts = list[Script](), list[int](), list[tuple[str, str]]()
    folder = _find_workload_folder(workload, other_workloads)
    for part in _read_weights_file(folder) if folder else filter(None, (part.strip() for part in workload.split(","))):
        if _UNPRINTABLE.search(part):
            problems.append(_describe_unprintable_name(part))
            continue
        source, _, weight = part.rpartition("@")
        if not weight.isdecimal() or not source:
            source, weight = part, "1"  # the @ is part of the path
        if not int(weight):
            problems.append(f"{part!r}: a weight is a whole number from 1, as in {source}@3")
            continue
        try:
            name, text = _load_script(source, other_workloads)
            scripts.append(parse_script(text, name, defined))
            weights.append(int(weight))
            texts.append((name, text))
        except BadInput as error:
            problems += error.problems
    names = [script.name for script in scripts]
    duplicates = sorted({name for name in names if names.count(name) > 1})
    problems += [
        f"{name} is named twice; list it once with a weight, or rename one of the files" for name in duplicates
    ]
    if len(scripts) > MAX_SCRIPTS:
        problems.append(f"there are {len(scripts)} scripts; {MAX_SCRIPTS} is the maximum, as in pgbench")
    if problems:
        raise BadInput(problems)
    label = ",".join(f"{n}@{w}" if len(scripts) > 1 else n for n, w in zip(names, weights, strict=True))
    return ScriptMix(folder.name if folder else label, tuple(scripts), tuple(weights), tuple(texts))


def _find_workload_folder(workload: str, other_workloads: Collection[str]) -> Path | None:
    """Return the folder that `workload` refers to if it contains weights.txt, otherwise None."""
    if workload in (*PGBENCH_BUILTIN_SCRIPTS, *other_workloads) or _UNPRINTABLE.search(workload):
        return None
    folder = Path(os.path.abspath(paths.resolve_in_project(Path(os.path.expanduser(workload.strip())))))  # noqa: PTH100, PTH111
    return folder if os.access(folder / WEIGHTS_FILE, os.F_OK) else None


def _read_weights_file(folder: Path) -> list[str]:
    """Return the `path@weight` entries of a folder's weights.txt. Raises BadInput."""
    if _is_pipe(folder / WEIGHTS_FILE):
        raise BadInput(_describe_unreadable_pipe(folder / WEIGHTS_FILE))
    lines = (line.strip() for line in read_text(folder / WEIGHTS_FILE).splitlines())
    entries = [str(folder / line.removeprefix("-f").strip()) for line in lines if line and not line.startswith("#")]
    if not entries:
        raise BadInput(f"{folder / WEIGHTS_FILE} lists no script; each line should look like `-f a.sql@3`")
    return entries


def read_setup_file(setup: str) -> Script:
    """Load and parse a setup file, the SQL that creates a workload's tables. Raises BadInput."""
    if _UNPRINTABLE.search(setup):
        raise BadInput(_describe_unprintable_name(setup))
    if setup in EXAMPLE_SETUPS:
        return parse_setup(EXAMPLE_SETUPS[setup], setup)
    path = paths.resolve_in_project(Path(setup).expanduser())
    if _is_pipe(path):  # a pipe can be read only once, but labkit reads the file again once the servers are up
        raise BadInput(_describe_unreadable_pipe(path))
    return parse_setup(read_text(path, _MAX_SETUP_MIB), path.name)


def _load_script(source: str, other_workloads: Collection[str]) -> tuple[str, str]:
    """Return the name and text of a built-in script, an example or a file."""
    if source in PGBENCH_BUILTIN_SCRIPTS:
        return source, PGBENCH_BUILTIN_SCRIPTS[source]
    if source in EXAMPLE_SCRIPTS:
        return source, EXAMPLE_SCRIPTS[source]
    if source in other_workloads:
        raise BadInput(
            f"{source} is not a script, so it cannot be part of a mix; run it alongside the scripts with "
            "`labkit.background_load`"
        )
    path = paths.resolve_in_project(Path(source).expanduser())
    # Reject a named pipe, because opening it blocks until another process writes to it. The shell's <(…) is an
    # anonymous pipe that already has a writer, and passes this check.
    if _is_pipe(Path(os.path.realpath(path))):
        raise BadInput(_describe_unreadable_pipe(path))
    if path.suffix or os.access(path, os.F_OK):
        return path.name, read_text(path, MAX_SCRIPT_MIB)
    choices = [*other_workloads, *PGBENCH_BUILTIN_SCRIPTS]
    similar = difflib.get_close_matches(source, [*choices, *EXAMPLE_SCRIPTS], n=1)
    hint = f"did you mean {similar[0]!r}?" if similar else f"there are: {', '.join(choices)}, and paths of scripts"
    raise BadInput(f"{source!r} is not a workload; {hint}")


def _describe_unprintable_name(name: str) -> str:
    return f"{name!r} holds a control character, or a byte that is not UTF-8; rename the file"


def _is_pipe(path: Path) -> bool:
    return os.access(path, os.F_OK) and path.is_fifo()  # is_fifo() alone raises in an inaccessible directory


def _describe_unreadable_pipe(pipe: Path) -> str:
    return f"{pipe} cannot be read: it is a pipe; save its text in a file"


def parse_variable_definitions(text: str) -> dict[str, Value]:
    """Parse `name=value,…` into variables, like pgbench's -D option. Raises BadInput."""
    variables: dict[str, Value] = {}
    problems = []
    for part in filter(None, (part.strip() for part in text.split(","))):
        name, equals, value = part.partition("=")
        if not equals or not re.fullmatch(NAME_PATTERN, name):
            problems.append(f"{part!r} should have the form name=value")
        elif name == "client_id":
            problems.append("client_id cannot be defined: it is each connection's own number")
        else:
            variables[name] = int(value) if re.fullmatch(r"0|-?[1-9][0-9]{0,17}", value) else value
    if problems:
        raise BadInput(problems)
    return variables
