"""Runs a capture and writes its folder: one script per statement, their weights, and a list of what was left out.

Each statement is classified as a read, a write, or unsuitable for a workload. If in doubt, it counts as a write.
"""

import codecs
import contextlib
import dataclasses
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from time import sleep
from typing import Final

from labkit._internal import files
from labkit._internal.error_text import escape_control_characters
from labkit._internal.number_formatting import MIB, format_quantity, join_with_and
from labkit._internal.progress import show_step_in_notebook
from labkit.clusters.providers.attach.connection_strings import ATTACH_VARIABLE, read_connection_strings
from labkit.errors import BadInput
from labkit.importers.capture import sql_analysis, value_sampling
from labkit.importers.capture.log_reader import LogReader, summarize_entry_counts
from labkit.importers.capture.normalization import (
    StatementAggregator,
    StatementTotals,
    UnusableStatement,
    normalize_sql,
)
from labkit.importers.capture.server_catalogue import (
    CATALOGUE_QUERIES,
    STATISTICS_QUERIES,
    ServerCatalogue,
    open_catalogue,
)
from labkit.importers.capture.value_sampling import ScriptBodyBuilder, parameterize_statement
from labkit.loadgen.workloads.script.parser import parse_script
from labkit.loadgen.workloads.script.script_files import MAX_SCRIPT_MIB, MAX_SCRIPTS, WEIGHTS_FILE

LEFT_OUT_FILE: Final = "left_out.txt"
_MAX_WEIGHT: Final = 1_000_000_000
"""The largest weight that a script gets. pgbench rejects a weight that does not fit into a 32-bit integer."""
_MAX_VALUES: Final = 10_000
_MAX_SECONDS: Final = 86_400
_MAX_LISTED: Final = 200
_LOG_DATABASE_HINT: Final = "add db=%d to log_line_prefix"
_SETS_SEARCH_PATH_OR_ROLE: Final = re.compile(r'(?i)set\s+(?:(?:session|local)\s+)?"?(?:search_path|schema|role)\b')

_QUERY_VERBS: Final = ("select", "with", "values", "table")
_WRITE_VERBS: Final = ("insert", "update", "delete", "merge", "call")
_SESSION_VERBS: Final = (
    *("begin", "start", "commit", "end", "rollback", "abort", "savepoint", "release"),
    *("set", "reset", "show", "discard", "deallocate"),
)
_NAME_OR_HINT: Final = re.compile(r'"[^"]*"|/\*.*?\*/', re.DOTALL)
_PREPARE: Final = re.compile(r'(?is)prepare\s+(?:\w+|"[^"]*")\s*(?:\((?:[^()]|\([^()]*\))*\))?\s*as\s+')
_FUNCTION_CALL: Final = re.compile(r'(?:"([^"]+)"|(?<![\w$])([\w$]++))\s*\(')
_ROW_LOCK: Final = re.compile(r"\bfor\s+(?:no\s+key\s+update|update|key\s+share|share)\b")
_DATA_MODIFICATION: Final = re.compile(r"(?<![\w$.])(?:insert\s+into|update|delete\s+from|merge\s+into)(?![\w$])")
_READ_ONLY_FUNCTIONS: Final = re.compile(
    r"and|or|not|in|i?like|exists|any|all|some|case|filter|array|row|cast|coalesce|nullif|greatest|least|char|date|time"
    r"|count|sum|avg|min|max|every|bool_(?:and|or)|(?:array|string|jsonb?(?:_object)?)_agg|stddev|percentile_(?:cont|disc)"
    r"|row_number|(?:dense_)?rank|ntile|lag|lead|(?:first|last)_value|grouping|abs|ceil(?:ing)?|floor|round|trunc|mod|power"
    r"|sqrt|lower|upper|initcap|(?:char_)?length|[lrb]?trim|[lr]pad|left|right|substr(?:ing)?|position|strpos|replace|md5"
    r"|concat(?:_ws)?|split_part|format|(?:en|de)code|regexp_(?:replace|match|matches)|now|age|extract|timezone|timestamp"
    r"|(?:current|statement|transaction)_timestamp|current_(?:schema|database|setting)|version|log|ln|exp"
    r"|date_(?:trunc|part|bin)|make_(?:date|interval)|unnest"
    r"|to_(?:char|date|number|timestamp|jsonb?|tsvector)|(?:plain|websearch_)?to_tsquery|ts_rank|generate_series"
    r"|cardinality|array_(?:length|position|to_string|to_json)|string_to_array|row_to_json"
    r"|jsonb?_(?:build_(?:object|array)|(?:array_elements|each|extract_path)(?:_text)?|array_length|typeof)"
)
"""Matches the PostgreSQL functions and function-like SQL keywords that are known to be read-only.

sqlglot's list of functions cannot be used instead, because it includes those of other databases.
"""
_ADMIN_FUNCTIONS: Final = re.compile(
    r"set_config|dblink\w*|pg_(?!(?:try_)?advisory_xact_lock|sleep|notify|typeof|column_size|size_pretty)\w+"
)
"""Functions that are unsafe to replay: they could end sessions, promote a replica or never release a lock."""
_SYSTEM_QUERY_REASON: Final = "queries the system catalogue or administers the server, as monitoring and drivers do"


def strip_prepare(shape: str) -> str:
    """Strip a leading `PREPARE … AS`, because pg_stat_statements counts EXECUTE under the text of its PREPARE."""
    prepare = _PREPARE.match(shape)
    return shape[prepare.end() :] if prepare else shape


def parse_statement_verb(sql: str) -> str:
    """Return the statement's first keyword. Raises UnusableStatement unless the statement reads or changes rows."""
    first = re.search(r"[a-z]+", _strip_to_keywords(sql))
    verb = first[0] if first else ""
    if verb in _SESSION_VERBS:
        raise UnusableStatement("BEGIN, COMMIT, SET and the like are omitted: each script is its own transaction")
    if verb not in _QUERY_VERBS + _WRITE_VERBS:
        raise UnusableStatement("neither a query nor a change of rows: DDL, COPY, cursors, EXECUTE and the like")
    return verb


def find_reason_to_run_on_primary(sql: str, catalogue: ServerCatalogue | None) -> str:
    """Return why the statement must run on the primary, or "" for a plain read. Raises UnusableStatement."""
    verb, keywords, tree = parse_statement_verb(sql), _strip_to_keywords(sql), sql_analysis.parse_sql(sql)
    relations = sql_analysis.find_referenced_tables(tree) if tree else []
    is_system = any(
        schema in ("pg_catalog", "information_schema") or (not schema and name.startswith("pg_"))
        for schema, name in relations or [("", name) for name in re.findall(r"\b(?:from|join)\s+(pg_\w+)", keywords)]
    )
    if is_system or "pg_stat_statements" in keywords or any(map(_ADMIN_FUNCTIONS.fullmatch, _find_called_names(sql))):
        raise UnusableStatement(_SYSTEM_QUERY_REASON)
    if verb in _QUERY_VERBS and re.search(r"\binto\b", re.sub(r"\b(?:insert|merge)\s+into\b", "", keywords)):
        raise UnusableStatement("SELECT INTO creates a table, which it can do only once")
    if re.search(r"\bwhere\s+current\s+of\b", keywords):
        raise UnusableStatement("the statement needs a cursor")
    views = dict(_iter_view_definitions(relations, catalogue, set())) if catalogue else {}
    if verb in _WRITE_VERBS:
        return "it calls a procedure" if verb == "call" else "it changes rows"
    if verb == "with" and _DATA_MODIFICATION.search(_ROW_LOCK.sub("", keywords)):
        return "it changes rows"
    for subject, text in [("it", sql), *((f"its view {name}", text) for name, text in views.items())]:
        if _ROW_LOCK.search(_strip_to_keywords(text)):
            return f"{subject} locks rows"
        called = _find_called_names(text)
        if "txid_current" in called:  # pg_proc marks it as stable, so the check for volatile functions misses it
            return f"{subject} calls txid_current(), which a replica refuses"
        if catalogue and (volatile := [name for name in called if name in catalogue.volatile_functions]):
            return f"{subject} calls {volatile[0]}(), which is volatile"
    if not tree:
        return "labkit cannot parse it, so it may write"
    trees = [tree, *filter(None, map(sql_analysis.parse_sql, views.values()))]
    for parsed in trees:
        for schema, table in sql_analysis.find_referenced_tables(parsed):
            if catalogue and catalogue.relation(schema, table).is_unlogged:
                return f"{table} is unlogged, so a replica cannot read it"
    functions = sql_analysis.select_function_names(tree, _find_called_names(sql))
    unknown = [name for name in functions if not _READ_ONLY_FUNCTIONS.fullmatch(name)]
    if not catalogue and unknown:
        return f"it calls {unknown[0]}(), and no server was available to check its volatility"
    return ""


def _iter_view_definitions(
    relations: list[tuple[str, str]], catalogue: ServerCatalogue, seen: set[tuple[str, str]]
) -> Iterator[tuple[str, str]]:
    """Yield the name and definition of each view among `relations`, and recursively of the views that they read."""
    for relation in relations:
        if relation not in seen and (definition := catalogue.relation(*relation).definition):
            seen.add(relation)
            yield relation[1], normalize_sql(definition)[0][0]
            tree = sql_analysis.parse_sql(definition)
            if tree:
                yield from _iter_view_definitions(sql_analysis.find_referenced_tables(tree), catalogue, seen)


def _strip_to_keywords(sql: str) -> str:
    """Return the statement in lower case, without constants, comments and the contents of quoted identifiers."""
    statements = normalize_sql(sql)
    shape = statements[0][0] if statements else ""
    return _NAME_OR_HINT.sub(lambda match: '""' if match[0][0] == '"' else " ", shape).lower()


def _find_called_names(sql: str) -> list[str]:
    """Return every name that precedes an opening parenthesis, except the target table of an INSERT."""
    shape = re.sub(r'(?i)\binto\s+[\w$."]+', "", normalize_sql(sql)[0][0])
    return [exact or folded.lower() for exact, folded in _FUNCTION_CALL.findall(shape)]


@dataclass(frozen=True)
class CapturedScript:
    """The script for one captured statement.

    `writes` says why the statement must run on the primary, such as "it locks rows", and is empty for a plain read.
    `guesses` describes the values that had to be guessed.
    """

    name: str
    statement: str
    calls: int
    time_ms: float
    writes: str
    guesses: tuple[str, ...]
    text: str = dataclasses.field(repr=False)


@dataclass(frozen=True)
class LeftOutCalls:
    """The statements that were left out for one reason, as (calls, text) pairs, most frequent first."""

    why: str
    calls: int
    time_ms: float
    statements: tuple[tuple[int, str], ...]


@dataclass(frozen=True)
class CapturedWorkload:
    """The result of a capture. `calls` and `time_ms` are totals over all statements, including those left out.

    `log_entries` has the number of entries of each kind, and is empty for pg_stat_statements.
    """

    source: str
    calls: int
    time_ms: float
    scripts: tuple[CapturedScript, ...]
    left_out: tuple[LeftOutCalls, ...]
    notes: tuple[str, ...]
    log_entries: dict[str, int] = dataclasses.field(default_factory=dict)


@dataclass(frozen=True)
class CaptureRequest:
    """The options of `labkit capture`. Without `logs`, the statements come from pg_stat_statements."""

    folder: Path
    logs: Sequence[Path] = ()
    seconds: float = 0.0
    database: str = ""
    encoding: str = ""
    most: int = MAX_SCRIPTS
    values: int = 100

    def validate_and_get_conninfos(self) -> dict[str, str]:
        """Validate the capture's options, and return the connection strings by server name.

        A capture from log files uses only the first server. Raises BadInput, which lists every invalid option.
        """
        problems = [f"{log} is not a readable file" for log in self.logs if not _is_readable(log)]
        if len({os.path.realpath(log) for log in self.logs}) < len(self.logs):
            problems.append("a log is named twice, so its calls would be counted twice")
        if os.path.lexists(self.folder):
            problems.append(f"{self.folder} exists, and may hold your changes; specify a new folder with -o")
        if "," in str(self.folder) or not str(self.folder).isprintable():
            problems.append("-o: a workload's name cannot have a comma or a control character")
        if not 1 <= self.most <= MAX_SCRIPTS:
            problems.append(f"--most must be from 1 to {MAX_SCRIPTS}, as pgbench takes no more scripts")
        if not 1 <= self.values <= _MAX_VALUES:
            problems.append(f"--values must be from 1 to {_MAX_VALUES:,}")
        if not 0 <= self.seconds <= _MAX_SECONDS:
            problems.append(f"--seconds must be from 0 to {_MAX_SECONDS:,}")
        if self.logs and self.seconds:
            problems.append("--seconds is for pg_stat_statements; a log is always read in full")
        if not self.logs and (self.database or self.encoding):
            problems.append(f"--database and --encoding are for logs; {ATTACH_VARIABLE} names the database of a server")
        if self.encoding and not _find_python_codec(self.encoding):
            problems.append(f"--encoding: {self.encoding!r} is not known; examples are latin1, win1251 and euc_jp")
        servers: dict[str, str] = {}
        if os.environ.get(ATTACH_VARIABLE, "").strip():
            try:
                servers = read_connection_strings(os.environ)
            except BadInput as error:
                problems += error.problems
        elif not self.logs:
            problems.append(
                f"pass a log file, or set {ATTACH_VARIABLE} to a server, such as postgresql://user@host/database"
            )
        if problems:
            raise BadInput(problems, subject="request")
        return dict([*servers.items()][:1]) if self.logs else servers

    @property
    def server_queries(self) -> Mapping[str, str]:
        """Every query that the capture may send to a server, by purpose."""
        return CATALOGUE_QUERIES if self.logs else {**CATALOGUE_QUERIES, **STATISTICS_QUERIES}


def _is_readable(log: Path) -> bool:
    return os.access(log, os.R_OK) and not log.is_dir()


def _find_python_codec(encoding: str) -> str:
    """Return the Python codec for a Python or PostgreSQL encoding name, or "" if there is none."""
    name = re.sub(r"^win(?=\d)", "cp", encoding.lower()).replace("koi8", "koi8_")
    try:
        b"a".decode(name, "ignore")
    except LookupError, ValueError:
        return ""
    return codecs.lookup(name).name


def capture_workload(request: CaptureRequest, servers: Mapping[str, str]) -> CapturedWorkload:
    """Collect the statements and build their scripts, without writing any file. Raises BadInput, ClusterError."""
    counts, entries = StatementAggregator(request.values), dict[str, int]()
    with contextlib.ExitStack() as stack:
        catalogues = [stack.enter_context(open_catalogue(name, dsn)) for name, dsn in servers.items()]
        catalogue = catalogues[0] if catalogues else None
        if request.logs:
            names = [log.name for log in request.logs]
            source = join_with_and(names) if len(names) < 4 else f"{len(names)} logs"
            encoding = request.encoding or (catalogue.encoding if catalogue else "")
            reader = LogReader(counts, _find_python_codec(encoding))
            database, notes = _read_logs(request, reader, catalogue)
            entries = dict(+reader.entry_counts)
        else:
            when = f"for {request.seconds:g} s" if request.seconds else "since the last reset"
            source = f"pg_stat_statements of {join_with_and(servers)}, {when}"
            database, notes = "", _read_statistics(catalogues, request.seconds, counts)
        workload = _build_workload(request, source, [*counts], database, catalogue, notes)
        return dataclasses.replace(workload, log_entries=entries)


def _read_logs(request: CaptureRequest, reader: LogReader, catalogue: ServerCatalogue | None) -> tuple[str, list[str]]:
    """Read the logs. Return the database to capture (empty if the logs name none), and notes for the user."""
    with show_step_in_notebook("reading the log", about_s=5):
        empty = [log for log in request.logs if not reader.count_statements_in_file(log)]
    if len(empty) == len(request.logs):
        raise reader.make_no_statements_error(empty)
    calls: dict[str, int] = {}
    for totals in reader.statements:
        calls[totals.database] = calls.get(totals.database, 0) + totals.calls
    databases = [name for name in sorted(calls, key=lambda name: -calls[name]) if name]
    database = request.database or (catalogue.database if catalogue else "".join(databases[:1]))
    if databases and database not in databases:
        choices = escape_control_characters(join_with_and(databases[:10]))
        raise BadInput(f"the log has no statement of the database {database}; choose with --database among {choices}")
    notes = reader.accuracy_warnings + [f"No statement was found in {log}." for log in empty]
    if not databases:
        ignored = f"Warning: --database {request.database} had no effect. " if request.database else ""
        notes.append(
            f"{ignored}The log names no database, so the statements of all databases were used; {_LOG_DATABASE_HINT}."
        )
    elif "" in calls and not request.database:
        notes.append(
            f"The log names no database for {format_quantity(calls[''], 'call')}; --database leaves such calls out."
        )
    if not catalogue:
        notes.append(
            f"No server was queried ({ATTACH_VARIABLE}), so views that lock rows or call functions count as reads."
        )
    return database if databases else "", notes


def _read_statistics(catalogues: Sequence[ServerCatalogue], seconds: float, counts: StatementAggregator) -> list[str]:
    before = [
        (server.fetch_statements(), server.fetch_dealloc_count()) if seconds else ({}, 0) for server in catalogues
    ]
    if seconds:
        with show_step_in_notebook("counting calls", about_s=seconds):
            sleep(seconds)
    notes = []
    if len(catalogues) > 1 and not seconds:
        notes.append("Each server counts calls since its own last reset or crash; --seconds sets one interval for all.")
    for server, (earlier, earlier_evictions) in zip(catalogues, before, strict=True):
        for key, row in server.fetch_statements().items():
            calls, time_ms, rows = row.calls, row.time_ms, row.rows
            # Subtract the earlier snapshot, unless the call count fell, which means that the counters were reset.
            if (previous := earlier.get(key)) and previous.calls <= calls:
                calls, time_ms, rows = calls - previous.calls, time_ms - previous.time_ms, rows - previous.rows
            if calls and row.unusable_reason:
                counts.add_unusable_calls(row.unusable_reason, calls, time_ms)
            elif calls:
                counts.add_statistics_row(strip_prepare(row.sql), calls, time_ms, rows)
        if (evictions := server.fetch_dealloc_count() - earlier_evictions) > 0:
            full = f"pg_stat_statements of {server.name} was full {format_quantity(evictions, 'time')}"
            notes.append(f"{full}, and evicted rare statements; raise pg_stat_statements.max.")
    return notes


def _build_workload(
    request: CaptureRequest,
    source: str,
    statements: Sequence[StatementTotals],
    database: str,
    catalogue: ServerCatalogue | None,
    notes: list[str],
) -> CapturedWorkload:
    scripts: list[CapturedScript] = []
    by_reason: dict[str, list[StatementTotals]] = {}
    for totals in statements:
        try:
            if totals.database not in ("", database):
                totals = dataclasses.replace(totals, shape="")
                raise UnusableStatement(f"from the database {totals.database}; choose it with --database")
            if request.database and database and not totals.database:
                raise UnusableStatement(
                    f"from an unknown database, so --database cannot select it; {_LOG_DATABASE_HINT}"
                )
            if totals.unusable_reason:
                raise UnusableStatement(totals.unusable_reason)
            if _SETS_SEARCH_PATH_OR_ROLE.match(totals.shape):
                notes.append("Sessions set search_path or their role, and the scripts do not; use PGOPTIONS.")
            parse_statement_verb(totals.shape)
            if len(scripts) == request.most:
                raise UnusableStatement(
                    f"rarer than the {format_quantity(request.most, 'statement')} that --most allows"
                )
            scripts.append(_build_script(len(scripts) + 1, totals, catalogue, request.values, notes))
        except UnusableStatement as why:
            by_reason.setdefault(_to_printable_line(str(why)), []).append(totals)
        except RecursionError:
            by_reason.setdefault("nested too deeply to analyse; write its script by hand", []).append(totals)
    left_out = [
        LeftOutCalls(
            why,
            *_sum_calls_and_time(group),
            tuple(
                (statement.calls, _to_printable_line(statement.normalized_sql))
                for statement in group
                if statement.shape
            ),
        )
        for why, group in by_reason.items()
    ]
    left_out.sort(key=lambda entry: -entry.calls)
    if not scripts:
        reasons = "".join(f"\n  {format_quantity(entry.calls, 'call')}: {entry.why}" for entry in left_out)
        raise BadInput(f"no statement of {source} can become a script{':' if reasons else ': it has none'}{reasons}")
    unique_notes = tuple(dict.fromkeys(map(_to_printable_line, notes)))
    return CapturedWorkload(
        _to_printable_line(source), *_sum_calls_and_time(statements), tuple(scripts), tuple(left_out), unique_notes
    )


def _sum_calls_and_time(statements: Sequence[StatementTotals]) -> tuple[int, float]:
    return sum(totals.calls for totals in statements), sum(totals.time_ms for totals in statements)


def _to_printable_line(text: str) -> str:
    """Return `text` as one printable line, so that it cannot break out of a script comment or control a terminal."""
    return escape_control_characters(" ".join(text.split()), keep="")


def _build_script(
    number: int, totals: StatementTotals, catalogue: ServerCatalogue | None, values: int, notes: list[str]
) -> CapturedScript:
    sql, _ = parameterize_statement(totals)
    writes = find_reason_to_run_on_primary(sql, catalogue)
    redacted = value_sampling.redact_secrets(totals, catalogue)
    body = ScriptBodyBuilder(redacted, catalogue, values).build()
    body.guesses += [] if redacted is totals else [value_sampling.REDACTION_NOTE]
    tree = sql_analysis.parse_sql(sql)
    tables = sql_analysis.find_referenced_tables(tree) if tree else []
    for relation in (catalogue.relation(*table) for table in tables) if catalogue else ():
        if not relation.is_on_search_path:
            notes.append(f"The scripts need the schema {relation.schema} in their user's search_path.")
    label = re.sub(r"[^a-z0-9]+", "_", " ".join([parse_statement_verb(sql), *(name for _, name in tables[:1])]).lower())
    name = f"{number:02}_{label[:40].strip('_')}.sql"
    averages = [f"{totals.time_ms / totals.calls:.3f} ms"] if totals.time_ms else []
    averages += [format_quantity(totals.rows / totals.calls, "row")] if totals.rows is not None else []
    comments = [
        "Captured: "
        f"{format_quantity(totals.calls, 'call')}{', on average ' if averages else ''}{' and '.join(averages)}.",
        *body.remarks,
        *(f"Guessed: {guess}" for guess in body.guesses),
        *([f"Not a plain read: {writes}. The next line keeps the script on the primary.", "writes"] if writes else []),
    ]
    text = "\n".join([*(f"-- {_to_printable_line(comment)}" for comment in comments), *body.lines, ""])
    try:
        if len(text.encode()) > MAX_SCRIPT_MIB * MIB:
            raise UnusableStatement(f"its script would have more than {MAX_SCRIPT_MIB} MiB; lower --values")
        parse_script(text, name)
    except BadInput, UnicodeError:
        raise UnusableStatement("the statement cannot be expressed as a pgbench script") from None
    guesses = tuple(map(_to_printable_line, body.guesses))
    statement = _to_printable_line(totals.normalized_sql)
    return CapturedScript(name, statement, totals.calls, totals.time_ms, _to_printable_line(writes), guesses, text)


def write_workload(workload: CapturedWorkload, folder: Path) -> None:
    """Write the folder atomically and readable only by its owner, as it holds user data. Raises BadInput, OSError."""
    scale = min(1.0, _MAX_WEIGHT / max(script.calls for script in workload.scripts))
    weights = [f"-f {script.name}@{max(1, round(script.calls * scale))}\n" for script in workload.scripts]
    texts = {script.name: script.text for script in workload.scripts}
    texts |= {WEIGHTS_FILE: "".join(weights), LEFT_OUT_FILE: "\n".join(_format_left_out_report(workload))}
    with files.create_folder_atomically(folder, "a workload") as fresh:
        for name, text in texts.items():
            files.write_atomically(fresh / name, text, mode=0o600, durable=False)


def _format_left_out_report(workload: CapturedWorkload) -> Iterable[str]:
    yield f"From {workload.source}: {format_quantity(workload.calls, 'call')}."
    yield from [summarize_entry_counts(workload.log_entries)] if workload.log_entries else ()
    yield from workload.notes
    for group in workload.left_out:
        yield f"\n{format_quantity(group.calls, 'call')}, {group.time_ms:,.0f} ms: {group.why}"
        yield from (f"{calls:>12,}  {text[:2000]}" for calls, text in group.statements[:_MAX_LISTED])
        if len(group.statements) > _MAX_LISTED:
            yield f"{'':>12}  and {format_quantity(len(group.statements) - _MAX_LISTED, 'other')}"
    yield "" if workload.left_out else "Nothing was left out.\n"
