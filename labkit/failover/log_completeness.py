"""Checks that a server's log is complete. Only in a complete log does a missing line mean that nothing happened.

If the log has the server's startup message, logging worked then. A reload can break it, and leaves no trace of that,
because PostgreSQL applies a setting before it logs the change. Such a gap is found in one of three ways:

- Logging was restored later: that change is in the log.
- Logging was still off at the end: the server's last settings show it.
- The configuration changed after the last reload in the log. This also reveals a log file that was replaced, or that
  could not be written.
"""

import contextlib
import re
from collections.abc import Mapping
from dataclasses import dataclass

from labkit._internal.sync_replication_setting import REMOTE_LEVELS
from labkit.clusters import sql
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.logs import server_log
from labkit.clusters.logs.node_log import SupportsTimestampedLog
from labkit.clusters.logs.server_log import LOGGING_SETTINGS, STARTUP_MESSAGE
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.replication.sync_replication import SYNC_STANDBY_LOG_LINE
from labkit.errors import ClusterError

_LOG_LINES = (2000, 100_000)
"""How many final log lines to search for the startup message, per attempt. Few at first, to keep the outage short."""
_RELOAD_MESSAGE = "received SIGHUP"
_POSTMASTER_MESSAGES = (STARTUP_MESSAGE, _RELOAD_MESSAGE, "database system is ready to accept")
_LOG_RESOLUTION_S = 0.002
_BACKEND_RELOAD_DELAY_S = 0.25
"""How much later than the postmaster a polled session may reload. An idle backend reloads at its next query."""
# postmaster.opts is rewritten at every start, so it also reveals a start that was logged elsewhere.
_DATA_DIRECTORY_FILES = ("postgresql.auto.conf", "postmaster.opts")


@dataclass(frozen=True)
class ReportedLogging:
    """A running server's values of LOGGING_SETTINGS, and its pg_conf_load_time() as a Unix time."""

    settings: Mapping[str, str]
    loaded_at: float


def read_log_since_start(node: Node, reported: ReportedLogging | None = None) -> str:
    """Return enough of the end of the node's log to include its last startup message, if that can be found.

    The text is unmasked, and its times are in UTC. `reported` saves reading log_timezone from the configuration files.
    """
    for count in _LOG_LINES:
        log = "\n".join(_read_lines_in_utc(node, count, reported))
        if STARTUP_MESSAGE in log:
            break
    return log


def _read_lines_in_utc(node: Node, count: int, reported: ReportedLogging | None) -> list[str]:
    control, zone = node.control, reported.settings["log_timezone"] if reported else ""
    if isinstance(control, SupportsTimestampedLog):
        with contextlib.suppress(ClusterError):  # for example, under the logging driver "none"
            stamped = control.read_timestamped_log(count)
            return [server_log.convert_to_utc(line, received_at=at_s) for at_s, line in stamped]
        return []
    if not zone and isinstance(control, SupportsOfflineFileAccess):
        with contextlib.suppress(ClusterError):
            zone = control.read_setting("log_timezone")
    lines = control.log_tail(count).splitlines()
    return lines if zone == "UTC" else [server_log.convert_to_utc(line, zone) for line in lines]


def explain_incomplete_log(node: Node, log: str, reported: ReportedLogging | None = None) -> str:
    """Explain why `log` may lack messages since the node's last start, with the remedy; "" if it is complete.

    `reported` is the server's state just before it failed. It saves reading the configuration files, which is slow.
    """
    problem = _find_gap(node, log, reported)
    return f"the log of {node.name} may be incomplete: {problem}" if problem else ""


def _find_gap(node: Node, log: str, reported: ReportedLogging | None) -> str:
    entries = server_log.list_entries_since_start(log)
    if not entries or not entries[0][1].startswith(STARTUP_MESSAGE):
        with contextlib.suppress(ClusterError):
            last_settings = reported.settings if reported else _read_logging_configuration(node)[0]
            if unreadable := server_log.describe_unreadable_logging(last_settings, is_english=True):
                return f"the server had {unreadable}"
        problem = "it does not reach back to an English startup message" if log else "it is empty or cannot be read"
        return f"{problem} (keep the whole log, within {_LOG_LINES[-1]:,} lines per start, and lc_messages = 'C')"
    if changed := server_log.find_changed_logging_setting(log):
        return f"{changed} was changed while the server ran (restart a server after such a change)"
    # Every start logs such a message. An incomplete translation may lack the startup message, which is more recent.
    is_english = any(message.startswith("database system ") for _, message in entries)
    last_prefix = next(prefix for prefix, message in reversed(entries) if message.startswith(_POSTMASTER_MESSAGES))
    if (logged_until := server_log.parse_timestamp(last_prefix)) is None:
        if re.search(r":\d\d\.\d{3} ", last_prefix):
            return "the UTC offset of its log_timezone is unknown (set it to 'UTC' on every node, and restart them)"
        return "log_line_prefix lacks %m, the time with milliseconds (add it on every node, and restart them)"
    if reported and (unreadable := server_log.describe_unreadable_logging(reported.settings, is_english=is_english)):
        return f"the server had {unreadable}"
    # The reported settings were the last ones only if the log shows their reload, and no later reload.
    last_reload_at = _find_last_reload_time(entries)
    if reported and last_reload_at - _LOG_RESOLUTION_S <= reported.loaded_at <= logged_until + _BACKEND_RELOAD_DELAY_S:
        return ""
    try:
        settings, changed_at = _read_logging_configuration(node)
    except ClusterError:
        return "" if _has_logged_since_last_reload(entries) else "the server's logging settings cannot be read"
    if unreadable := server_log.describe_unreadable_logging(settings, is_english=is_english):
        return f"the server had {unreadable}"
    if changed_at > logged_until + _LOG_RESOLUTION_S:
        return "the configuration files changed after the last reload that it shows (reload after every change)"
    return ""


def _find_last_reload_time(entries: list[tuple[str, str]]) -> float:
    """Return the Unix time of the last logged SIGHUP, or 0 if there is none."""
    prefix = next((prefix for prefix, message in reversed(entries) if message.startswith(_RELOAD_MESSAGE)), "")
    return server_log.parse_timestamp(prefix) or 0.0


def _has_logged_since_last_reload(entries: list[tuple[str, str]]) -> bool:
    """Return whether logging still worked after the last logged reload, so that a later one would be logged too.

    Only a WAL sender's message counts. Other processes may run for a long time before they reload their settings.
    """
    for _, message in reversed(entries):
        if message.startswith(_RELOAD_MESSAGE):
            return False
        if SYNC_STANDBY_LOG_LINE.match(message):
            break
    return True


def _read_logging_configuration(node: Node) -> tuple[dict[str, str], float]:
    """Return LOGGING_SETTINGS from the configuration files, and the files' last change. Raises ClusterError."""
    control = node.control
    if not isinstance(control, SupportsOfflineFileAccess):
        raise ClusterError("its files cannot be read", node=node.name)
    settings = {name: control.read_setting(name) for name in LOGGING_SETTINGS}
    if not isinstance(control, EmbeddedServer):
        paths = [f"{control.data_directory_path}/{name}" for name in (*_DATA_DIRECTORY_FILES, "postgresql.conf")]
        times = control.run_program("stat", "-c", "%Y %y", *paths)  # BusyBox prints a fraction only for %y
        return settings, max(float("".join(parts)) for parts in re.findall(r"(?m)^(\d+) .*(\.\d{3})", times))
    files = [control.data_directory / name for name in _DATA_DIRECTORY_FILES]
    files += [control.state.folder / name for name in ("postgresql.conf", "experiment.conf")]
    try:
        return settings, max(file.stat().st_mtime for file in files)
    except OSError as error:
        raise ClusterError(f"{error.filename}: {error.strerror}", node=node.name) from error


def explain_role_overrides(session: sql.Connection) -> str:
    """Describe the settings of roles and databases that the log does not account for; "" if there is none."""
    return ", ".join(f"{problem} (`{reset}` removes it)" for problem, reset in server_log.find_role_overrides(session))


def waits_for_replicas(synchronous_commit: str) -> bool:
    """Return whether commits wait for synchronous standbys under this value, in any of its spellings."""
    return synchronous_commit.lower() in (*REMOTE_LEVELS, "true", "yes", "1")
