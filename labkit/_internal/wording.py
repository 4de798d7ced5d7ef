"""Puts errors and remedies into words, for Python and notebooks or for a shell."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from labkit._internal.remedies import DEFAULT_PROVIDER, VERBS, Argument, Remedy

Say = Callable[[Remedy], str]
"""Gives the words for a remedy's verb and arguments."""

_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")  # the last are bytes of a file's name that are no text
_ELSEWHERE = {"etcd-server": "etcd", "etcd-client": "etcd", "haproxy": "haproxy", "pgbouncer": "pgbouncer"}
"""Debian's package -> what Homebrew and conda-forge call it."""
_CLUSTER = ("name", "provider")


class Explainable(Protocol):
    """What an error carries."""

    @property
    def reason(self) -> str: ...
    @property
    def node(self) -> str | None: ...
    @property
    def remedies(self) -> Sequence[Remedy]: ...
    @property
    def log_tail(self) -> str: ...


def in_python(remedy: Remedy) -> str:
    """A remedy as a call of labkit's public names, unless it is another program's or has plain words."""
    return _worded(remedy, python=True)


def in_shell(remedy: Remedy) -> str:
    """A remedy as a line to type, unless it has plain words."""
    return _worded(remedy, python=False)


def explain(error: Explainable, say: Say = in_python) -> str:
    """What happened, what to do next, and the last lines of the server's log."""
    text = f"{error.node}: {error.reason}" if error.node else error.reason
    if error.remedies:
        text = f"{text}; {suggest(error.remedies, say)}"
    if not error.log_tail:
        return printable(text)
    indented = "\n".join(f"    {line}" for line in error.log_tail.rstrip().splitlines())
    return printable(f"{text}\n  last lines of the log of {error.node or 'the server'}:\n{indented}")


def printable(text: str, keep: str = "\n\t") -> str:
    """A text with its control characters written out, as `\\x1b`: a terminal would obey them."""
    return _CONTROL.sub(lambda found: found[0] if found[0] in keep else ascii(found[0])[1:-1], text)


def suggest(remedies: Sequence[Remedy], say: Say = in_python) -> str:
    """The remedies as the rest of a sentence, each with what comes of it."""
    *first, last = [f"{say(remedy)} {remedy.effect}".rstrip() for remedy in remedies] or [""]
    return f"{', '.join(first)}, or {last}" if first else last


def _worded(remedy: Remedy, *, python: bool) -> str:
    form = VERBS[remedy.verb]
    given = {name: value for name, value in remedy.arguments.items() if (name, value) != ("provider", DEFAULT_PROVIDER)}
    if form.words:
        return form.words.format_map({"node": "it", "arguments": (_keywords if python else _options)(given)} | given)
    quoted = {name: shlex.quote(str(value)) for name, value in given.items()}
    if form.line:
        line = form.line.format(**quoted, installing=_installing(given) if remedy.verb == "install" else "")
        return f"`{line}` in a shell" if python else f"`{line}`"
    options = _options({name: value for name, value in given.items() if f"{{{name}}}" not in form.command})
    line = f"{form.command.format_map(quoted)} {options}".rstrip()
    if not python:
        said = f"`labkit {line}`"
    elif form.call:
        literals = {name: _literal(value) for name, value in given.items()}
        said = f"`{form.call.format(**literals, arguments=_keywords(given))}`"
    else:
        said = f"`labkit.command({_literal(line)})`"
    if remedy.verb != "recreate":
        return said
    deleted = Remedy("down", **{name: given[name] for name in _CLUSTER if name in given}, purge=True)
    return f"{_worded(deleted, python=python)}, then {said}"


def _keywords(given: Mapping[str, Argument]) -> str:
    """The arguments of a call; the cluster's name is the first."""
    first = [_literal(value) for name, value in given.items() if name == "name"]
    return ", ".join([*first, *(f"{name}={_literal(value)}" for name, value in given.items() if name != "name")])


def _options(given: Mapping[str, Argument]) -> str:
    """The options of a command; those that name the cluster are the last."""
    words = []
    for name in [name for name in given if name not in _CLUSTER] + [name for name in _CLUSTER if name in given]:
        option, value = f"--{name.replace('_', '-')}", given[name]
        if value is not False:
            words.append(option if value is True else f"{option} {shlex.quote(str(value))}")
    return " ".join(words)


def _literal(value: Argument) -> str:
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else repr(value)


def _installing(given: Mapping[str, Argument]) -> str:
    """The line that installs something; for Debian's packages, those that this machine's manager has instead."""
    if kernel := given.get("kernel"):
        return shlex.join([sys.executable, "-m", "ipykernel", "install", "--sys-prefix", "--name", str(kernel)])
    if "packages" in given:
        return f"pip install {shlex.join(str(given['packages']).split())}"
    packages = str(given["system"]).split()
    elsewhere = {_ELSEWHERE.get(package, "") for package in packages}
    if shutil.which("apt") is None and all(elsewhere):
        for program, line in (("brew", "brew install"), ("conda", "conda install -c conda-forge")):
            if shutil.which(program):
                return f"{line} {shlex.join(sorted(elsewhere))}"
    return f"apt install {shlex.join(packages)}"
