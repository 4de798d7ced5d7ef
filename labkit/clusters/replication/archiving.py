"""`Cluster.wait_for_archive`: switches the WAL segment, and waits until the archiver has stored it."""

import re

from labkit._internal.remedies import make_text_remedy
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError

_SETTINGS_QUERY = """
SELECT current_setting('archive_mode'),
    current_setting('archive_command') || coalesce(current_setting('archive_library', true), '')"""
_PROGRESS_QUERY = """
SELECT NOT EXISTS (SELECT FROM pg_ls_archive_statusdir() WHERE name ~ '\\.ready$' AND left(name, 24) <= %s COLLATE "C"),
    failed_count FROM pg_stat_archiver"""
# The command's own message has no prefix, and precedes the server's.
_FAILURE = re.compile(r"(?m)^(?:(?!.*[A-Z]{3,}:  )(.+)\n)?.*(?:LOG|FATAL): +(archive command (?:failed|was term).*)")
_LOG_LINES = 200


def wait_for_archive(primary: Node, deadline_s: float) -> None:
    """Archive all WAL so far. Raises ClusterError, WaitTimeout."""
    with primary._own_session() as connection:
        ((mode, command),) = connection.execute(_SETTINGS_QUERY)
        if mode == "off":
            remedy = make_text_remedy("run `cluster.primary().configure({'archive_mode': 'on'}, restart=True)`")
            raise ClusterError("no WAL is archived, because archive_mode is off", node=primary.name, remedy=remedy)
        if not command:
            remedy = make_text_remedy(
                "set it with `cluster.primary().configure({'archive_command': 'cp %p FOLDER/%f'})`"
            )
            raise ClusterError("no WAL is archived, because archive_command is empty", node=primary.name, remedy=remedy)
        earlier = {match[0].splitlines()[-1] for match in _FAILURE.finditer(primary.control.log_tail(_LOG_LINES))}
        ((_, earlier_failures),) = connection.execute(_PROGRESS_QUERY, ("",))
        # Commit first: pg_switch_wal() does nothing in an unused segment, and recovery recognizes a target time only
        # by a later commit.
        connection.execute("BEGIN; SET LOCAL synchronous_commit = local; SELECT pg_current_xact_id(); COMMIT")
        ((segment,),) = connection.execute("SELECT pg_walfile_name(pg_switch_wal() - 1)")

        def is_archived() -> bool:
            ((is_done, failures),) = connection.execute(_PROGRESS_QUERY, (segment,))
            if is_done:
                return True
            # Read the log too: pg_stat_archiver does not count a command that the shell cannot find.
            matches = _FAILURE.finditer(primary.control.log_tail(_LOG_LINES))
            new = [match for match in matches if match[0].splitlines()[-1] not in earlier]
            if new or failures > earlier_failures:
                cause = (
                    ": ".join(filter(None, (new[-1][2], new[-1][1]))) if new else "pg_stat_archiver counts a failure"
                )
                remedy = make_text_remedy("correct archive_command; the servers may write to `cluster.directory(NAME)`")
                raise ClusterError(f"WAL is not archived: {cause}", node=primary.name, remedy=remedy)
            return False

        wait_until(is_archived, deadline_s, f"WAL segment {segment} to be archived", primary)
