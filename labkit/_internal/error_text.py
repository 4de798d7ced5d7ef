"""Formatting of errors and remedies, for Python and notebooks or for a shell."""

import json
import re
import shlex
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from labkit._internal.remedies import DEFAULT_PROVIDER, REMEDY_TEMPLATES, Remedy, RemedyArgument

RemedyFormatter = Callable[[Remedy], str]
"""A function that formats a remedy (a suggested fix for an error) as a command, a call or an instruction."""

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


def format_remedy_for_python(remedy: Remedy) -> str:
    """Format a remedy as a call of labkit's public API. Free text and other programs' commands stay as they are."""
    return _format_remedy(remedy, python=True)


def format_remedy_for_shell(remedy: Remedy) -> str:
    """Format a remedy as a shell command, unless it is free text."""
    return _format_remedy(remedy, python=False)


def format_error(
    error: ErrorFields, format_remedy: RemedyFormatter = format_remedy_for_python, *, with_log: bool = True
) -> str:
    """Format an error: its reason, its remedies, and the last lines of the server's log."""
    text = f"{error.node}: {error.reason}" if error.node else error.reason
    if error.remedies:
        text = f"{text}; {format_remedies(error.remedies, format_remedy)}"
    if not (with_log and error.log_tail):
        return escape_control_characters(text)
    indented = "\n".join(f"    {line}" for line in error.log_tail.rstrip().splitlines())
    return escape_control_characters(f"{text}\n  last lines of the log of {error.node or 'the server'}:\n{indented}")


def escape_control_characters(text: str, keep: str = "\n\t") -> str:
    """Escape control characters, as in `\\x1b`, so that a terminal does not interpret them."""
    return _CONTROL.sub(lambda match: match[0] if match[0] in keep else ascii(match[0])[1:-1], text)


def format_remedies(remedies: Sequence[Remedy], format_remedy: RemedyFormatter = format_remedy_for_python) -> str:
    """Join the remedies, each followed by its effect, into the clause that ends an error message."""
    *others, last = [f"{format_remedy(remedy)} {remedy.effect}".rstrip() for remedy in remedies] or [""]
    return f"{', '.join(others)}, or {last}" if others else last


def _format_remedy(remedy: Remedy, *, python: bool) -> str:
    template = REMEDY_TEMPLATES[remedy.verb]
    arguments = {
        name: value for name, value in remedy.arguments.items() if (name, value) != ("provider", DEFAULT_PROVIDER)
    }
    if template.words:
        listed = _format_call_arguments(arguments) if python else _format_options(arguments)
        return template.words.format_map({"node": "it", "arguments": listed} | arguments)
    quoted = {name: shlex.quote(str(value)) for name, value in arguments.items()}
    if template.line:
        install_command = _build_install_command(arguments) if remedy.verb == "install" else ""
        line = template.line.format(**quoted, installing=install_command)
        return f"`{line}` in a shell" if python else f"`{line}`"
    options = {name: value for name, value in arguments.items() if f"{{{name}}}" not in template.command}
    line = f"{template.command.format_map(quoted)} {_format_options(options)}".rstrip()
    if not python:
        text = f"`labkit {line}`"
    elif template.call:
        literals = {name: _format_python_literal(value) for name, value in arguments.items()}
        text = f"`{template.call.format(**literals, arguments=_format_call_arguments(arguments))}`"
    else:
        text = f"`labkit.command({_format_python_literal(line)})`"
    if remedy.verb != "recreate":
        return text
    purge = Remedy("down", **{name: arguments[name] for name in _CLUSTER_ARGUMENTS if name in arguments}, purge=True)
    return f"{_format_remedy(purge, python=python)}, then {text}"


def _format_call_arguments(arguments: Mapping[str, RemedyArgument]) -> str:
    """Format the arguments of a Python call, with the cluster's name first."""
    positional = [_format_python_literal(value) for name, value in arguments.items() if name == "name"]
    keywords = [f"{name}={_format_python_literal(value)}" for name, value in arguments.items() if name != "name"]
    return ", ".join(positional + keywords)


def _format_options(arguments: Mapping[str, RemedyArgument]) -> str:
    """Format the options of a command, with those that identify the cluster last."""
    names = [name for name in arguments if name not in _CLUSTER_ARGUMENTS]
    names += [name for name in _CLUSTER_ARGUMENTS if name in arguments]
    options = []
    for name in names:
        option, value = f"--{name.replace('_', '-')}", arguments[name]
        if value is not False:
            options.append(option if value is True else f"{option} {shlex.quote(str(value))}")
    return " ".join(options)


def _format_python_literal(value: RemedyArgument) -> str:
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else repr(value)


def _build_install_command(arguments: Mapping[str, RemedyArgument]) -> str:
    """Return the install command. Without apt, Debian packages are mapped to Homebrew or conda if possible."""
    if kernel := arguments.get("kernel"):
        return shlex.join([sys.executable, "-m", "ipykernel", "install", "--sys-prefix", "--name", str(kernel)])
    if "packages" in arguments:
        return f"pip install {shlex.join(str(arguments['packages']).split())}"
    packages = str(arguments["system"]).split()
    translated = {_NON_DEBIAN_PACKAGES.get(package, "") for package in packages}
    if shutil.which("apt") is None and all(translated):
        for program, line in (("brew", "brew install"), ("conda", "conda install -c conda-forge")):
            if shutil.which(program):
                return f"{line} {shlex.join(sorted(translated))}"
    return f"apt install {shlex.join(packages)}"
