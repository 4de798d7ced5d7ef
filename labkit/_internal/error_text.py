"""Formatting of errors and remedies, for Python and notebooks or for a shell."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from labkit._internal.remedies import DEFAULT_PROVIDER, VERBS, Argument, Remedy

RemedyFormatter = Callable[[Remedy], str]
"""A function that formats a remedy's verb and arguments."""

_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")  # Surrogates represent undecodable file name bytes.
_NON_DEBIAN_PACKAGES = {"etcd-server": "etcd", "etcd-client": "etcd", "haproxy": "haproxy", "pgbouncer": "pgbouncer"}
"""Maps each Debian package to its name in Homebrew and conda-forge."""
_CLUSTER_ARGUMENTS = ("name", "provider")


class ErrorFields(Protocol):
    """The fields of an error that are needed to format it."""

    @property
    def reason(self) -> str: ...
    @property
    def node(self) -> str | None: ...
    @property
    def remedies(self) -> Sequence[Remedy]: ...
    @property
    def log_tail(self) -> str: ...


def format_for_python(remedy: Remedy) -> str:
    """Format a remedy as a call of labkit's public API, unless it is another program's command or free text."""
    return _format_remedy(remedy, python=True)


def format_for_shell(remedy: Remedy) -> str:
    """Format a remedy as a shell command, unless it is free text."""
    return _format_remedy(remedy, python=False)


def format_error(error: ErrorFields, say: RemedyFormatter = format_for_python) -> str:
    """Format an error: its reason, its remedies, and the last lines of the server's log."""
    text = f"{error.node}: {error.reason}" if error.node else error.reason
    if error.remedies:
        text = f"{text}; {format_remedies(error.remedies, say)}"
    if not error.log_tail:
        return escape_controls(text)
    indented = "\n".join(f"    {line}" for line in error.log_tail.rstrip().splitlines())
    return escape_controls(f"{text}\n  last lines of the log of {error.node or 'the server'}:\n{indented}")


def escape_controls(text: str, keep: str = "\n\t") -> str:
    """Escape control characters, as in `\\x1b`, so that a terminal does not interpret them."""
    return _CONTROL.sub(lambda match: match[0] if match[0] in keep else ascii(match[0])[1:-1], text)


def format_remedies(remedies: Sequence[Remedy], say: RemedyFormatter = format_for_python) -> str:
    """Join the remedies, each with its effect, into the end of a sentence."""
    *first, last = [f"{say(remedy)} {remedy.effect}".rstrip() for remedy in remedies] or [""]
    return f"{', '.join(first)}, or {last}" if first else last


def _format_remedy(remedy: Remedy, *, python: bool) -> str:
    form = VERBS[remedy.verb]
    arguments = {
        name: value for name, value in remedy.arguments.items() if (name, value) != ("provider", DEFAULT_PROVIDER)
    }
    if form.words:
        return form.words.format_map(
            {"node": "it", "arguments": (_format_call_arguments if python else _format_options)(arguments)} | arguments
        )
    quoted = {name: shlex.quote(str(value)) for name, value in arguments.items()}
    if form.line:
        line = form.line.format(
            **quoted, installing=_build_install_command(arguments) if remedy.verb == "install" else ""
        )
        return f"`{line}` in a shell" if python else f"`{line}`"
    options = _format_options({name: value for name, value in arguments.items() if f"{{{name}}}" not in form.command})
    line = f"{form.command.format_map(quoted)} {options}".rstrip()
    if not python:
        text = f"`labkit {line}`"
    elif form.call:
        literals = {name: _format_python_literal(value) for name, value in arguments.items()}
        text = f"`{form.call.format(**literals, arguments=_format_call_arguments(arguments))}`"
    else:
        text = f"`labkit.command({_format_python_literal(line)})`"
    if remedy.verb != "recreate":
        return text
    purge = Remedy("down", **{name: arguments[name] for name in _CLUSTER_ARGUMENTS if name in arguments}, purge=True)
    return f"{_format_remedy(purge, python=python)}, then {text}"


def _format_call_arguments(given: Mapping[str, Argument]) -> str:
    """Format the arguments of a Python call, with the cluster's name first."""
    first = [_format_python_literal(value) for name, value in given.items() if name == "name"]
    return ", ".join(
        [*first, *(f"{name}={_format_python_literal(value)}" for name, value in given.items() if name != "name")]
    )


def _format_options(given: Mapping[str, Argument]) -> str:
    """Format the options of a command, with those that identify the cluster last."""
    words = []
    for name in [name for name in given if name not in _CLUSTER_ARGUMENTS] + [
        name for name in _CLUSTER_ARGUMENTS if name in given
    ]:
        option, value = f"--{name.replace('_', '-')}", given[name]
        if value is not False:
            words.append(option if value is True else f"{option} {shlex.quote(str(value))}")
    return " ".join(words)


def _format_python_literal(value: Argument) -> str:
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else repr(value)


def _build_install_command(given: Mapping[str, Argument]) -> str:
    """Return the install command. Without apt, Debian packages are mapped to Homebrew or conda if possible."""
    if kernel := given.get("kernel"):
        return shlex.join([sys.executable, "-m", "ipykernel", "install", "--sys-prefix", "--name", str(kernel)])
    if "packages" in given:
        return f"pip install {shlex.join(str(given['packages']).split())}"
    packages = str(given["system"]).split()
    translated = {_NON_DEBIAN_PACKAGES.get(package, "") for package in packages}
    if shutil.which("apt") is None and all(translated):
        for program, line in (("brew", "brew install"), ("conda", "conda install -c conda-forge")):
            if shutil.which(program):
                return f"{line} {shlex.join(sorted(translated))}"
    return f"apt install {shlex.join(packages)}"
