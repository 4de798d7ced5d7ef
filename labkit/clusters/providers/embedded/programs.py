"""`Node.run`: runs one of PostgreSQL's programs as the servers' user, with no password on its command line."""

import contextlib
import hashlib
import numbers
import os
import re
import subprocess
import sys
from collections.abc import Collection, Sequence
from pathlib import Path

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal.remedies import Remedy, make_text_remedy
from labkit._internal.secret_masking import redact_passwords
from labkit.clusters.node import DATABASE, ROLE_NAMES, Node
from labkit.clusters.providers.embedded.server import EmbeddedServer, require_embedded_server
from labkit.clusters.system import external_commands, processes, server_account_files
from labkit.errors import BadInput, ClusterError, WaitTimeout

# An argument is a connection string alone, or follows `--option=` or `-d`.
_CONNINFO_ARGUMENT = re.compile(r"(--[\w-]+=|-[A-Za-z](?=\w))?(.*)", re.DOTALL)
_PASSWORD = re.compile(r"\bpassword\s*=|://[^\s/@:]*:[^\s/@]+@")
# The password in the `conninfo()` of any cluster, inside SQL such as CREATE SUBSCRIPTION.
_PASSWORD_IN_CONNINFO = re.compile(r"(?<=[\s'])password=([\w-]+)(?=[\s']|$)")
_QUOTED_LINES = 20


class ProgramOutput(str):
    """A program's output. A notebook shows it as text, without quotes and escapes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return self.rstrip("\n")


def run_program(node: Node, program: str, arguments: Sequence[object], deadline_s: float) -> ProgramOutput:
    """Run `program` in the node's folder, and return its standard output. Raises BadInput, ClusterError."""
    server = require_embedded_server(node, "run()")
    server.check_exists()
    _check_command(server, program, arguments)
    passwords = set(node._passwords.values())
    words = [_move_password_to_passfile(server, str(argument), passwords) for argument in arguments]
    was_empty = server.state.is_standalone and not any(server.data_directory.glob("*"))
    try:
        status, output, messages = _run(server, [str(server.binaries / program), *words], node, deadline_s)
    except BaseException:
        if was_empty and not server.running():  # a killed program leaves a partial copy, which would block a retry
            server.delete_data_directory()
            server_account_files.create_private_node_folder(server.data_directory, server.account)
        raise
    if status:
        message = redact_passwords("\n".join((messages or output).strip().splitlines()[-_QUOTED_LINES:]), passwords)
        reason = f"{program} failed (exit {status}): {message}"
        raise ClusterError(reason, node=node.name, remedy=_suggest_remedies(server, message))
    if was_empty:
        server.reset_recovery_target()
    sys.stderr.write(redact_passwords(messages, passwords))
    return ProgramOutput(output)


def _check_command(server: EmbeddedServer, program: str, arguments: Sequence[object]) -> None:
    programs = sorted(file.name for file in server.binaries.iterdir() if server.has_program(file.name))
    if program not in programs:
        first_word = str(program).strip().partition(" ")[0]
        if first_word in programs:
            raise BadInput(f"program: pass each argument separately, as in node.run({first_word!r}, '--version')")
        raise BadInput(f"program: {first_word!r} is not a program of this PostgreSQL; there are {', '.join(programs)}")
    for argument in arguments:
        if not isinstance(argument, str | os.PathLike | numbers.Real) or "\0" in str(argument):
            raise BadInput(f"arguments: pass strings, paths or numbers, not this {type(argument).__name__}")
    words = set(map(str, arguments))
    only_prints = words & {"-C", "-V", "--version", "-?", "--help", "--describe-config", "--single"}
    if (program == "pg_ctl" and words & {"start", "restart"}) or (
        program in ("postgres", "postmaster") and not only_prints
    ):
        remedy = make_text_remedy("`node.start()` starts it")
        raise BadInput(f"program: {program} would start the server without its port and settings", remedy=remedy)


def _move_password_to_passfile(server: EmbeddedServer, argument: str, passwords: Collection[str]) -> str:
    """Replace the password in an argument by a passfile. Every user of the machine can read a command line."""
    match = _CONNINFO_ARGUMENT.fullmatch(argument)
    assert match is not None
    option, value = match[1] or "", match[2]
    with contextlib.suppress(psycopg.ProgrammingError):  # the argument is not a connection string
        keywords = conninfo_to_dict(value)
        if password := keywords.pop("password", None):
            keywords["passfile"] = str(_write_passfile(server, [f"*:*:*:*:{_escape(str(password))}"]))
            return option + make_conninfo("", **keywords)
    found = _PASSWORD_IN_CONNINFO.findall(argument) if re.search(r"\bhost(addr)?=", argument) else []
    for password in sorted({*passwords, *found}, key=len, reverse=True):
        if f"password={password}" in argument:
            passfile = str(_write_passfile(server, [f"*:*:*:*:{password}"])).replace(" ", r"\ ")
            argument = argument.replace(f"password={password}", f"passfile={passfile}")
    is_invalid_conninfo = re.match(r"postgres(ql)?://|\w+\s*=", value) and _PASSWORD.search(value)
    if is_invalid_conninfo or any(password in argument for password in passwords):
        raise BadInput(
            "arguments: an argument has a password outside a valid connection string, where other users could read it",
            remedy=make_text_remedy("pass `node.conninfo()` as an argument of its own, and SQL to `node.sql()`"),
        )
    return argument


def _escape(password: str) -> str:
    return password.replace("\\", "\\\\").replace(":", "\\:")


def _write_passfile(server: EmbeddedServer, lines: Sequence[str]) -> Path:
    """Write a passfile in the node's folder. It stays there, because pg_basebackup -R puts its path into a setting."""
    text = "\n".join(lines)
    file = server.state.folder / f"pgpass-{hashlib.pbkdf2_hmac('sha256', text.encode(), _salt(server), 1).hex()[:12]}"
    server_account_files.write_secret(file, text, server.account)
    return file


def _salt(server: EmbeddedServer) -> bytes:
    """Return a secret, so that a passfile's name on a command line reveals nothing about its content."""
    return server.state.passfile.read_bytes()


def _run(server: EmbeddedServer, command: Sequence[str], node: Node, deadline_s: float) -> tuple[int, str, str]:
    hosts = [node.host, "localhost"]
    if Path(command[0]).name == "pg_createsubscriber":
        # It starts the server with a socket in the working directory or --socketdir, which libpq looks up as the host.
        values = [re.sub(r"^(--socketdir=|-s)", "", word) for word in command[1:]]
        hosts += [str(server.state.folder.resolve()), *(os.path.normpath(v) for v in values if v.startswith("/"))]
    logins = [f"{_escape(host)}:*:*:{role}:{word}" for host in hosts for role, word in node._passwords.items()]
    # Without these defaults, a program would connect to whichever server listens on port 5432.
    defaults = {
        "PGDATA": str(server.data_directory),
        "PGHOST": node.host,
        "PGPORT": str(node.port),
        "PGUSER": ROLE_NAMES["admin"],
        "PGDATABASE": DATABASE,
        "PGPASSFILE": str(_write_passfile(server, logins)),
    }
    try:
        result = external_commands.run_without_terminal(
            **server.account.subprocess_arguments(command),
            cwd=server.state.folder,
            env=processes.build_server_environment(defaults),
            deadline_s=deadline_s,
        )
    except subprocess.TimeoutExpired:
        reason = f"timed out after {deadline_s:g} s waiting for {Path(command[0]).name}, which was stopped"
        raise WaitTimeout(reason, node=node.name, remedy=make_text_remedy("pass a larger `deadline_s`")) from None
    return result.returncode, result.stdout, result.stderr


def _suggest_remedies(server: EmbeddedServer, message: str) -> list[Remedy]:
    """Return the remedies for the errors that a second run of the same command causes."""
    if f'"{server.data_directory}" exists but is not empty' in message and server.state.added:
        call = f"cluster.remove_node({server.state.name!r})"
        return [make_text_remedy(f"use the data that the node has, or run `{call}` and add the node again")]
    if "exists but is not empty" in message:
        return [make_text_remedy("choose an empty directory, such as the `data_directory` of `cluster.add_node(NAME)`")]
    if slot := re.search(r'replication slot "(\w+)" already exists', message):
        drop = f"SELECT pg_drop_replication_slot('{slot[1]}')"
        return [make_text_remedy(f"use that slot without creating it (omit -C), or run `{drop}` on its server")]
    if "Permission denied" in message and server.account.switch:
        return [make_text_remedy(f"use `cluster.directory(NAME)`: the program runs as user {server.account.name}")]
    return []
