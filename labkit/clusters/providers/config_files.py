"""The files in configs/postgresql/, which users may replace: reading them, checking them, explaining their errors.

configs/postgresql/node.sh renders the files for a container by the same rules as this module does for a process.
"""

import re
from collections.abc import Mapping
from pathlib import Path

from labkit._internal import paths
from labkit._internal.notices import print_notice
from labkit._internal.remedies import make_text_remedy
from labkit._internal.sync_replication_setting import list_standby_names
from labkit._internal.text_decoding import read_byte_order_mark
from labkit.clusters.system import conf_files
from labkit.errors import ClusterError

ROLES = ("primary", "replica")
EXPERIMENT_FILE = "experiment.conf"
_IGNORED_SETTINGS = (
    "data_directory",
    "config_file",
    "hba_file",
    "ident_file",
    "external_pid_file",
    "port",
    "listen_addresses",
    "unix_socket_directories",
    "cluster_name",
    "primary_conninfo",
    "primary_slot_name",
    "logging_collector",
)
"""Settings that say where a server's files, address, upstream and log are. labkit chooses these for each node."""
_LOG_DEFAULTS = {"log_timezone": "UTC", "lc_messages": "C"}
"""The values with which labkit can read a server's log. They apply unless postgresql.conf has others."""
_DEFAULT_MAX_WAL_SENDERS = "10"
_SETTING_LINE = re.compile(r"\s*([\w.]+)(?:\s*=\s*|\s+)(?:'((?:[^'\\]|\\.|'')*)'|([^\s#']+))\s*(?:#.*)?", re.ASCII)
_FALSE = re.compile(r"off?|f(a(l(se?)?)?)?|no?|0", re.IGNORECASE)
_CONFIGURATION_ERROR = re.compile(
    r"FATAL: +(.*(?:wal_level|max_\w+|parameter|configuration file|could not (?:load|access file|map anonymous)).*)"
    r"(?:\n.*DETAIL: +(.*))?"
)
_LINE_ERROR = re.compile(
    r"LOG: +(.*)\n(?:.*(?:DETAIL|HINT): .*\n)*.*CONTEXT: +line (\d+) of configuration file .*pg_hba"
)


def get_file(role: str, name: str) -> Path:
    """Return the path of `postgresql.conf` or `pg_hba.conf` for a server that starts in `role`."""
    return paths.configs_folder() / "postgresql" / role / name


def parse_settings(text: str) -> dict[str, str]:
    """Return the settings in the text of a configuration file. The last line for a name decides."""
    return dict(filter(None, map(_parse_line, text.split("\n"))))


def read_settings(role: str) -> dict[str, str]:
    """Return the settings in a role's postgresql.conf, without those of included files. Raises ClusterError."""
    return parse_settings("\n".join(_read_lines(get_file(role, "postgresql.conf"))))


def render_postgresql_conf(role: str) -> str:
    """Return the postgresql.conf that a server reads. Every line keeps its number. Raises ClusterError."""
    file, lines = get_file(role, "postgresql.conf"), []
    for line in _read_lines(file):
        name, value = _parse_line(line) or ("", "")
        # Debian's file ends with `include_dir = 'conf.d'`, and PostgreSQL rejects a folder that does not exist.
        is_missing_folder = (name, value) == ("include_dir", "conf.d") and not (file.parent / value).is_dir()
        if _is_ignored(name, value) or is_missing_folder:
            lines.append(f"# {line}\n")
        elif name in ("include", "include_if_exists", "include_dir"):
            lines.append(conf_files.render_settings({name: file.parent / value}))
        else:
            lines.append(f"{line}\n")
    configured = read_settings(role)
    defaults = {name: value for name, value in _LOG_DEFAULTS.items() if name not in configured}
    return "".join(lines) + conf_files.render_settings(defaults | {"include_if_exists": EXPERIMENT_FILE})


def render_pg_hba_conf(role: str) -> str:
    """Return the pg_hba.conf that a server reads: the rules for labkit's roles come first. Raises ClusterError."""
    return "".join(f"{line}\n" for line in [*_read_labkit_rules(), *_read_lines(get_file(role, "pg_hba.conf"))])


def check_files(settings: Mapping[str, str], replicas: int) -> None:
    """Raise ClusterError if a file is unreadable, or if the servers would start but then make labkit wait in vain.

    `settings` override the files. Print a notice about the lines that labkit ignores.
    """
    overrides = {name.lower(): str(value) for name, value in settings.items()}
    problems = []
    for role in ROLES if replicas else ROLES[:1]:
        _read_lines(get_file(role, "pg_hba.conf"))
        file, configured = get_file(role, "postgresql.conf"), read_settings(role)
        if ignored := [name for name, value in configured.items() if _is_ignored(name, value)]:
            print_notice(
                f"{file}: ignoring {', '.join(ignored)}, which labkit sets for each node", stderr=True, in_hand_in=True
            )
        for name, problem in _find_problems(role, configured | overrides, replicas).items():
            if name not in overrides:
                problems.append(f"{file}: {problem}")
            elif name != "synchronous_standby_names":  # a program may name a standby that it starts itself
                problems.append(f"settings: {problem}")
    if problems:
        raise ClusterError("; ".join(problems))


def _find_problems(role: str, settings: Mapping[str, str], replicas: int) -> dict[str, str]:
    """Return, by setting, why a server in `role` would accept no connection, no replica or no commit."""
    problems = {}
    if role == "replica" and _FALSE.fullmatch(settings.get("hot_standby", "on")):
        problems["hot_standby"] = "hot_standby must be on, or the replicas accept no connections"
    senders = settings.get("max_wal_senders", _DEFAULT_MAX_WAL_SENDERS)
    if role == "primary" and senders.isdecimal() and int(senders) < replicas:
        problems["max_wal_senders"] = f"max_wal_senders is {senders}, but must be at least {replicas}, one per replica"
    standbys = list_standby_names(settings.get("synchronous_standby_names", ""))
    unknown = [name for name in standbys if not re.fullmatch(r"\*|pg\d", name, re.IGNORECASE)]
    if replicas and not {"*", *(f"pg{number + 1}" for number in range(replicas + 1))} & {*map(str.lower, standbys)}:
        unknown = standbys
    if unknown:
        problems["synchronous_standby_names"] = (
            f"synchronous_standby_names makes commits wait for {', '.join(unknown)}, but the nodes are called pg1 "
            f"to pg{replicas + 1}"
        )
    return problems


def explain_startup_error(error: ClusterError) -> bool:
    """If the log in `error` blames the configuration, add the cause to the error and return True."""
    log = error.log_tail.rpartition("database system is ready to accept")[2]  # skip the errors of an earlier start
    fatal = list(_CONFIGURATION_ERROR.finditer(log))
    if not fatal:
        return False
    cause, preceding = ": ".join(filter(None, fatal[-1].groups())).removesuffix("."), log[: fatal[-1].start()]
    # For an error in a file, the FATAL message names only the file. The LOG message before it has the cause.
    if "pg_hba.conf" in cause and (lines := _LINE_ERROR.findall(preceding)):
        message, number = lines[-1]
        cause = f"line {int(number) - len(_read_labkit_rules())} of pg_hba.conf: {message}"
    elif "contains errors" in cause and (messages := re.findall(r"LOG: +(.*)", preceding)):
        cause = messages[-1]
    # Name the file as the user knows it: the server reads a copy.
    cause = re.sub(r'"[^"]*/(postgresql\.conf)"', r"\1", cause)
    error.reason = f"the server cannot start with its configuration: {cause}"
    folder = paths.configs_folder() / "postgresql"
    error.remedies = (make_text_remedy(f"correct the settings, or the file for the node's role in {folder}"),)
    return True


def _is_ignored(name: str, value: str) -> bool:
    return name in _IGNORED_SETTINGS and not (name == "logging_collector" and _FALSE.fullmatch(value))


def _parse_line(line: str) -> tuple[str, str] | None:
    """Return the name and value in a line of postgresql.conf; None for a comment or a syntax error."""
    match = _SETTING_LINE.fullmatch(line)
    return (match[1].lower(), match[3] or match[2].replace("''", "'")) if match else None


def _read_labkit_rules() -> list[str]:
    return _read_lines(paths.configs_folder() / "postgresql" / "labkit_hba.conf")


def _read_lines(file: Path) -> list[str]:
    """Read a file as an editor may have saved it: with a byte-order mark, as UTF-16, or with CRLF."""
    try:
        content = file.read_bytes()
    except OSError as error:
        raise ClusterError(f"{file} cannot be read: {error.strerror}") from error
    # Tolerate invalid bytes, as PostgreSQL does: they are usually comments in a legacy encoding.
    text = content.decode(read_byte_order_mark(content) or "utf-8-sig", "replace")
    if "\0" in text:
        raise ClusterError(f"{file} contains NUL bytes", remedy=make_text_remedy("save it as plain text in UTF-8"))
    return re.sub(r"\r\n?", "\n", text).removesuffix("\n").split("\n")
