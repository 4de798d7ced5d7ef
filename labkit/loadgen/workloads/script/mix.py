"""What a parameter names as a load of one's own: a script, or several with weights, as pgbench takes them."""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from labkit._internal import paths
from labkit._internal.documents import read_text
from labkit.errors import BadInput
from labkit.loadgen.workloads.script import examples
from labkit.loadgen.workloads.script.builtins import BUILTINS
from labkit.loadgen.workloads.script.commands import Script
from labkit.loadgen.workloads.script.reading import read
from labkit.loadgen.workloads.script.setup import read_statements
from labkit.loadgen.workloads.script.values import Value
from labkit.results.checkers.expectations import NAME

MOST_SCRIPTS = 128
SCRIPT_MIB, _SETUP_MIB = 16, 128
WEIGHTS = "weights.txt"
"""In a folder that is a workload: its scripts as pgbench's arguments, `-f a.sql@3`, one in each line."""
_NO_TEXT = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")
"""Control characters, and what stands for bytes of a path that are not UTF-8."""


@dataclass(frozen=True)
class Mix:
    """Scripts that were read. `name` is what reports call them, `texts` are what they say, by name."""

    name: str
    scripts: tuple[Script, ...]
    weights: tuple[int, ...]
    texts: tuple[tuple[str, str], ...]

    @property
    def is_built_in(self) -> bool:
        """Whether all of them are built in, so that pgbench's tables are all they need."""
        return all(script.name in BUILTINS for script in self.scripts)


def read_mix(named: str, defined: Collection[str] = (), known: Collection[str] = ()) -> Mix:
    """The scripts of `mine.sql`, `select-only` or `a.sql@3,b.sql@1`: paths, or names of built-in ones; or of a folder.

    `defined`: variables that have a value before. `known`: other words that could have been meant. Raises BadInput with
    every problem of every script.
    """
    problems: list[str] = []
    scripts, weights, texts = list[Script](), list[int](), list[tuple[str, str]]()
    folder = _folder(named, known)
    for part in _listed(folder) if folder else filter(None, (part.strip() for part in named.split(","))):
        if _NO_TEXT.search(part):
            problems.append(_unprintable(part))
            continue
        source, _, weight = part.rpartition("@")
        if not weight.isdecimal() or not source:
            source, weight = part, "1"  # a path may have an @ too
        if not int(weight):
            problems.append(f"{part!r}: a weight is a whole number from 1, as in {source}@3")
            continue
        try:
            name, text = _text(source, known)
            scripts.append(read(text, name, defined))
            weights.append(int(weight))
            texts.append((name, text))
        except BadInput as error:
            problems += error.problems
    names = [script.name for script in scripts]
    twice = sorted({name for name in names if names.count(name) > 1})
    problems += [f"{name} is named twice; give it a weight instead, or another name if there are two" for name in twice]
    if len(scripts) > MOST_SCRIPTS:
        problems.append(f"there are {len(scripts)} scripts; {MOST_SCRIPTS} is the maximum, as in pgbench")
    if problems:
        raise BadInput(problems)
    label = ",".join(f"{n}@{w}" if len(scripts) > 1 else n for n, w in zip(names, weights, strict=True))
    return Mix(folder.name if folder else label, tuple(scripts), tuple(weights), tuple(texts))


def _folder(named: str, known: Collection[str]) -> Path | None:
    """The folder of that name, if it lists scripts."""
    if named in (*BUILTINS, *known) or _NO_TEXT.search(named):
        return None
    folder = Path(os.path.abspath(paths.from_here(Path(os.path.expanduser(named.strip())))))  # noqa: PTH100, PTH111
    return folder if os.access(folder / WEIGHTS, os.F_OK) else None


def _listed(folder: Path) -> list[str]:
    """The scripts of a folder, each with its weight. Raises BadInput."""
    if _is_pipe(folder / WEIGHTS):
        raise BadInput(_no_file(folder / WEIGHTS))
    lines = (line.strip() for line in read_text(folder / WEIGHTS).splitlines())
    found = [str(folder / line.removeprefix("-f").strip()) for line in lines if line and not line.startswith("#")]
    if not found:
        raise BadInput(f"{folder / WEIGHTS} names no script; a line is such as `-f a.sql@3`")
    return found


def read_setup(setup: str) -> Script:
    """The statements of a file that makes tables. Raises BadInput."""
    if _NO_TEXT.search(setup):
        raise BadInput(_unprintable(setup))
    if setup in examples.SETUPS:
        return read_statements(examples.SETUPS[setup], setup)
    path = paths.from_here(Path(setup).expanduser())
    if _is_pipe(path):  # it is read when parameters are checked, and again when there are servers
        raise BadInput(_no_file(path))
    return read_statements(read_text(path, _SETUP_MIB), path.name)


def _text(source: str, known: Collection[str]) -> tuple[str, str]:
    """Name and text of a script."""
    if source in BUILTINS:
        return source, BUILTINS[source]
    if source in examples.SCRIPTS:
        return source, examples.SCRIPTS[source]
    if source in known:
        raise BadInput(
            f"{source} is no script, so it cannot be part of a mix; run it beside the scripts with "
            "`labkit.background_load`"
        )
    path = paths.from_here(Path(source).expanduser())
    if _is_pipe(Path(os.path.realpath(path))):  # one with a name waits for a writer; a shell's <(…) has one
        raise BadInput(_no_file(path))
    if path.suffix or os.access(path, os.F_OK):
        return path.name, read_text(path, SCRIPT_MIB)
    words = [*known, *BUILTINS]
    near = difflib.get_close_matches(source, [*words, *examples.SCRIPTS], n=1)
    hint = f"did you mean {near[0]!r}?" if near else f"there are: {', '.join(words)}, and paths of scripts"
    raise BadInput(f"{source!r} is no workload; {hint}")


def _unprintable(name: str) -> str:
    return f"{name!r} holds a control character, or a byte that is not UTF-8; rename the file"


def _is_pipe(path: Path) -> bool:
    return os.access(path, os.F_OK) and path.is_fifo()  # which alone raises where a folder may not be entered


def _no_file(pipe: Path) -> str:
    return f"{pipe} cannot be read: it is a pipe; save its text in a file"


def definitions(text: str) -> dict[str, Value]:
    """The variables of `name=value,…`, as pgbench's -D defines them. Raises BadInput."""
    found: dict[str, Value] = {}
    problems = []
    for part in filter(None, (part.strip() for part in text.split(","))):
        name, equals, value = part.partition("=")
        if not equals or not re.fullmatch(NAME, name):
            problems.append(f"{part!r} should have the form name=value")
        elif name == "client_id":
            problems.append("client_id is each connection's own number")
        else:
            found[name] = int(value) if re.fullmatch(r"0|-?[1-9][0-9]{0,17}", value) else value
    if problems:
        raise BadInput(problems)
    return found
