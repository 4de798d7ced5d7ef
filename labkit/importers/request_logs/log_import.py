"""Import of another load generator's log files, which are grouped by compared variant (side) and by round."""

import glob
import hashlib
import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TextIO

from labkit._internal import paths, text_decoding
from labkit.errors import BadInput
from labkit.importers.request_logs import jmeter, k6, other_tools, parsed_log, pgbench, run_writer
from labkit.importers.request_logs.log_parsing import NotARequestLog
from labkit.importers.request_logs.parsed_log import DEFAULT_VARIANT_NAME, ParsedLog, RequestRecording, sanitize_name
from labkit.results.store import Run

READERS: dict[str, Callable[[Path, TextIO, str, bool], ParsedLog]] = {
    "pgbench": pgbench.read_pgbench_log,
    "k6": k6.read_k6_log,
    "jmeter": jmeter.read_jtl_log,
}
_MAX_PROBLEMS = 10


def import_logs(tool: str, arguments: Sequence[str], *, by: str = "", warmup_s: float = 0.0, encoding: str = "") -> Run:
    """Import log files as a run. Raises BadInput.

    Each of `arguments` is `SIDE=FILES`, where SIDE names a variant to compare, as in `before=a.log`. An argument
    without `SIDE=` adds files to the preceding variant. FILES may be a glob pattern.
    """
    problems: list[str] = []
    sides: dict[str, dict[int, RequestRecording]] = {}
    file_by_digest: dict[bytes, Path] = {}
    left_out: Counter[str] = Counter()
    request_count = 0
    for side, files in _group_files_by_variant(arguments, problems).items():
        tests, skipped, empty = [], {}, []
        for file, by_pattern in files.items():
            try:
                log = read_log(tool, file, by.strip().lower(), encoding)
            except BadInput as error:
                is_empty = isinstance(error, pgbench.EmptyLog) and file.suffix[1:].isdigit()
                empty += [sanitize_name(file.name)] if is_empty else []
                # Skip a test script (.sql, .js, .jmx) even if it was passed by name, because the user's shell may have
                # expanded `results/*` to include it.
                if isinstance(error, NotARequestLog) and (
                    by_pattern or is_empty or file.suffix in (".sql", ".js", ".jmx")
                ):
                    skipped[sanitize_name(file.name)] = error.reason
                else:
                    problems += error.problems
                continue
            left_out += log.left_out
            for test in log.tests:
                parsed_log.check_request_limit(request_count := request_count + len(test.rows), "all files together")
                digest = hashlib.sha256(test.rows["end_ns"].to_numpy().tobytes())
                digest.update(test.rows["latency_ns"].to_numpy().tobytes())
                if earlier := file_by_digest.get(digest.digest()):
                    problems.append(f"{file} contains the same requests as {earlier}; pass each log once")
                file_by_digest[digest.digest()] = file
                tests.append(replace(test, remarks=(*test.remarks, *log.remarks)))
        if not tests:
            problems += skipped.values()
            continue
        if empty:
            warning = f"{empty[0]} is empty: pgbench does not log an error that aborts a client"
            tests = [test.with_warning(warning, ("errors",)) for test in tests]
        if skipped:
            names = ", ".join(list(skipped)[:5]) + (", …" if len(skipped) > 5 else "")
            remark = f"Files of {side} that were skipped because they are empty or not {tool} logs: {names}."
            tests[0] = replace(tests[0], remarks=(remark, *tests[0].remarks))
        sides[side] = dict(enumerate(map(pgbench.warn_of_aborted_clients, group_into_rounds(tests))))
    if problems := list(dict.fromkeys(problems)):
        more = [f"and {len(problems) - _MAX_PROBLEMS} more"] if len(problems) > _MAX_PROBLEMS else []
        raise BadInput([*problems[:_MAX_PROBLEMS], *more], subject="logs")
    return run_writer.store_run(sides, tool, warmup_s, left_out)


def read_log(tool: str, file: Path, by: str = "", encoding: str = "", *, split: bool = True) -> ParsedLog:
    """Read one log file with the reader for `tool`. Raises BadInput.

    Set `split` to False if the caller selects a test by its time. The reader then does not guess where tests begin.
    """
    with text_decoding.open_text(file, encoding) as opened:
        head = other_tools.peek_head(opened.stream)
        try:
            log = READERS[tool](file, opened.stream, by, split)
        except BadInput as error:
            if refusal := other_tools.identify_other_tool(file, head):
                raise refusal from error
            raise
    if not opened.guessed_encoding:
        return log
    guessed = f"Warning: the encoding of {sanitize_name(file.name)} was guessed as {opened.guessed_encoding}"
    return replace(log, remarks=(*log.remarks, f"{guessed}; if names look wrong, pass --encoding."))


def detect_tool(file: Path, encoding: str = "") -> str:
    """Return the key in `READERS` of the tool that wrote a log. Raises BadInput if the file cannot be read.

    JMeter's format varies most, so its reader gets any unknown file, and explains what is wrong with it.
    """
    with text_decoding.open_text(file, encoding) as opened:
        head = other_tools.peek_head(opened.stream)
    if k6.is_json_log(head) or "metric_name" in head.lower():
        return "k6"
    return "pgbench" if re.match(r"\W*\d+[ \t]+\d+[ \t]+\w+[ \t]", head) else "jmeter"


def split_variant_name_and_files(argument: str) -> tuple[str | None, str]:
    """Split "before=a.log" into ("before", "a.log"). The variant name is None if there is only a path or pattern."""
    side, equals, files = argument.partition("=")
    return (
        (sanitize_name(side), files) if equals and "/" not in side and not _path_exists(argument) else (None, argument)
    )


def _path_exists(argument: str) -> bool:
    try:
        return paths.resolve_in_project(Path(argument)).exists()
    except OSError:  # The argument is too long to be a file name.
        return False


def _group_files_by_variant(arguments: Sequence[str], problems: list[str]) -> dict[str, dict[Path, bool]]:
    """Return {variant name: {file: whether it came from a glob or directory}}. Append any errors to `problems`."""
    sides: dict[str, dict[Path, bool]] = {}
    side = DEFAULT_VARIANT_NAME
    for argument in arguments:
        name, pattern = split_variant_name_and_files(argument)
        if name == "" or not pattern:
            problems.append(f"{argument!r} is not SIDE=FILES, such as before='a.*'")
            continue
        side = name or side
        path = paths.resolve_in_project(Path(pattern).expanduser() if pattern.startswith("~/") else Path(pattern))
        if _path_exists(str(path)) and not path.is_dir():
            files = {path: False}
        else:
            matches = path.iterdir() if _path_exists(str(path)) else map(Path, glob.glob(str(path)))  # noqa: PTH207
            files = {file: True for file in sorted(matches) if file.is_file()}
        if not files:
            problems.append(f"no file matches {pattern!r}")
        sides.setdefault(side, {}).update(files)
    return sides


def group_into_rounds(recordings: Sequence[RequestRecording]) -> list[RequestRecording]:
    """Group recordings into rounds, in chronological order.

    Recordings that overlap for most of their time, such as those of pgbench threads or of several machines, form one
    round.
    """
    rounds: list[list[RequestRecording]] = []
    since_ns = until_ns = 0
    for test in sorted(recordings, key=lambda test: test.span_ns):
        from_ns, to_ns = test.span_ns
        # A recording joins the current round if the two overlap for more than half of the shorter one's duration. The
        # shorter one is used because a thread's log may end early.
        if rounds and 2 * (min(to_ns, until_ns) - from_ns) > min(to_ns - from_ns, until_ns - since_ns):
            rounds[-1].append(test)
        else:
            rounds.append([test])
            since_ns = from_ns
        until_ns = max(until_ns, to_ns)
    return [parsed_log.merge_concurrent_recordings(group) for group in rounds]
