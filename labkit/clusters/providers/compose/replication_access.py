"""Whether a replica may open a replication connection to another node, and the pg_hba.conf lines that allow it."""

import contextlib
import re
from collections.abc import Mapping, Sequence
from typing import Any

from psycopg.conninfo import make_conninfo

from labkit._internal.secret_masking import redact_passwords
from labkit.clusters.providers.compose import servers
from labkit.clusters.providers.compose.data_directory import ServerControlWithFiles
from labkit.clusters.providers.compose.project import find_path_on_host
from labkit.clusters.providers.compose.records import StackRecords
from labkit.clusters.providers.docker import engine
from labkit.clusters.replication import replication_password
from labkit.errors import ClusterError

HBA_FILE = "pg_hba.conf"
"""The server names this file in its refusals, in every language and whatever hba_file is."""
_HBA_LINE = re.compile(r'(\S+)\s+((?:"[^"]*"|,\s*|[^\s",])+)\s+(.*)')
_BEFORE_COMMENT = re.compile(r'(?:"[^"]*"|[^"#])*')


def find_refusal(replica: ServerControlWithFiles, keywords: Mapping[str, str | int | None], timeout_s: int = 20) -> str:
    """Return the error of `probe_login` if the replica's WAL receiver would get it too; otherwise ""."""
    error = probe_login(replica, keywords, timeout_s)
    return "" if is_inconclusive(error) else error


def is_inconclusive(probe_error: str) -> bool:
    """Return whether the probe lacked a password or a user name, which the entrypoint may have given the server."""
    return replication_password.NO_PASSWORD in probe_error or "local user with ID" in probe_error


def probe_login(replica: ServerControlWithFiles, keywords: Mapping[str, str | int | None], timeout_s: int = 20) -> str:
    """Run IDENTIFY_SYSTEM from a replica's container with these libpq keywords, and return the error; empty if none.

    A timeout is reported as a network problem, so `timeout_s` must allow for a login on an overloaded machine.
    """
    login: dict[str, Any] = {name: value for name, value in keywords.items() if name not in ("password", "hostaddr")}
    login.update(replication="true", connect_timeout=timeout_s, application_name="labkit_check")
    conninfo = make_conninfo("", **login)
    try:
        replica.run_program("psql", "-Xwc", "IDENTIFY_SYSTEM", conninfo, password=str(keywords.get("password") or ""))
    except ClusterError as error:
        message = error.reason.partition("psql: error: ")[2].partition("\n")[0]
        return " ".join(message.rpartition("FATAL:")[2].split())
    return ""


def select_replication_lines(text: str) -> list[str]:
    """Return the lines of a pg_hba.conf that decide on physical replication over TCP, including those that reject it.

    The list ends before any line that depends on another file, because the later lines alone could allow more.
    """
    lines = []
    for raw_line in text.replace("\r", "").replace("\\\n", "").split("\n"):
        line = next(_BEFORE_COMMENT.finditer(raw_line))[0].strip()
        if line.startswith("include"):
            break
        if (fields := _HBA_LINE.fullmatch(line)) and fields[1] != "local":
            is_replication = "replication" in re.split(r",\s*", re.sub(r'"[^"]*"', '""', fields[2]))
            if "@" in fields[2] or (is_replication and re.search(r"(^|[\s,])(@|map=)", fields[3])):
                break
            if is_replication:
                lines.append(" ".join([fields[1], "replication", *re.findall(r'(?:"[^"]*"|\S)+', fields[3])]))
    return lines


def read_replication_lines(control: ServerControlWithFiles) -> list[str]:
    """Return the replication lines of a server, running or not; empty if its pg_hba.conf cannot be read."""
    with contextlib.suppress(ClusterError):
        return select_replication_lines(
            servers.read_file(control.container(), control.find_hba_file()).decode(errors="replace")
        )
    return []


def find_mounted_hba_file(control: ServerControlWithFiles) -> str:
    """Return the host's path of a running server's pg_hba.conf if it is in the user's folder, and otherwise ""."""
    path = control.run_program("readlink", "-f", control.find_hba_file()).strip()
    return find_path_on_host(control.container(), path)


def copy_replication_lines(old: ServerControlWithFiles, new: ServerControlWithFiles) -> list[str]:
    """Append the replication lines that `new` lacks to its pg_hba.conf, and return them. Raises ClusterError.

    A file in the user's folder is left alone.
    """
    present = read_replication_lines(new)
    lines = [line for line in read_replication_lines(old) if line not in present]
    if not lines or find_mounted_hba_file(new):
        return []
    added, records = [f"# labkit copied these lines from {old.name} in a failover.", *lines], StackRecords.of(new)
    if record := records.read_failover():  # Record the lines first, in case labkit is killed.
        record.added_hba_lines[new.name] = added
        records.write_failover(record)
    text = "\n".join(["", *added, ""])
    command = ["sh", "-c", 'printf %s "$HBA_LINES" >>"$0"', new.find_hba_file()]
    engine.execute_in_container(new.container(), command, "0", {"HBA_LINES": text})
    return lines


def remove_added_lines(control: ServerControlWithFiles, added: Sequence[str]) -> None:
    """Undo `copy_replication_lines` in the pg_hba.conf of a running server, without a reload. Raises ClusterError."""
    path = control.run_program("readlink", "-f", control.find_hba_file()).strip()
    content = engine.read_bytes(control.container(), path) or b""
    remainder = strip_added_lines(content, added)
    if remainder != content and not find_path_on_host(control.container(), path):
        # Write in place, to keep the file's owner and mode. Octal escapes keep the bytes of any encoding.
        escaped = re.sub(rb"[\\\x80-\xff]", lambda match: b"\\0%03o" % ord(match[0]), remainder).decode()
        command = ["sh", "-c", 'printf %b "$HBA_TEXT" >"$0"', path]
        engine.execute_in_container(control.container(), command, "0", {"HBA_TEXT": escaped})


def strip_added_lines(content: bytes, added: Sequence[str]) -> bytes:
    """Return a pg_hba.conf without the comment `added[0]` and the added lines below it. The user's edits stay."""
    comment, *lines = (f"{line}\n".encode() for line in added)
    before, found, after = content.rpartition(b"\n" + comment)
    if not found:
        return content
    kept = after.splitlines(keepends=True)
    for line in lines:
        if line in kept:
            kept.remove(line)
    if kept and not before.endswith(b"\n"):
        before += b"\n"
    return before + b"".join(kept)


def describe_edit(refusal: str, upstream: ServerControlWithFiles, model: list[str], user: str) -> str:
    """Return the edit that ends a refusal by `upstream`. `model` has the replication lines of a working primary."""
    if HBA_FILE in refusal:
        present = read_replication_lines(upstream)
        lines = [line for line in model if line not in present] or [f"host replication {user} samenet md5"]
        path = find_mounted_hba_file(upstream) or f"{upstream.find_hba_file()} in the container of {upstream.name}"
        listing = redact_passwords(" and ".join(f"`{line}`" for line in lines))
        return f"add {listing} to {path}, above any line that rejects it, and call `.node({upstream.name!r}).reload()`"
    if "Connection refused" in refusal:
        return f"set listen_addresses = '*' on {upstream.name}, and restart it"
    if "max_wal_senders" in refusal:
        return "raise max_wal_senders on every node, the replicas first"
    if re.search("translate host name|timeout expired|No route|unreachable", refusal):
        return "put all servers on one Docker network"
    return f"correct the login in the replica's primary_conninfo, or the role {user} on the primary"
