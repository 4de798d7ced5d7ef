"""Reminds the student of the indexes that lab 6 has dropped, until the lab creates its own."""

import contextlib
from collections.abc import Sequence
from typing import Any

from labkit._internal import notebook_context, notices
from labkit._internal.number_formatting import join_with_and
from labkit.clusters.cluster import Cluster
from labkit.errors import ClusterError
from labkit.kit.backend.indexes import Index, list_indexes

_DROPPED: dict[str, tuple[Cluster, list[Index]]] = {}
"""By the stack's name. It outlasts a job, because the lab's next execution finds nothing left to drop."""


def remember(stack: Cluster, dropped: Sequence[Index]) -> None:
    """Print how to restore the indexes, now and below each cell that fails. A killed kernel could not say it later."""
    if not dropped:
        return
    _DROPPED[stack.name] = stack, list(dropped)
    notices.print_notice(_describe(dropped, "Should the lab stop before create_index"))
    if shell := notebook_context.get_kernel_shell():
        shell.events.register("post_run_cell", _remind_after_error)


def forget(stack: Cluster) -> None:
    _DROPPED.pop(stack.name, None)


def _remind_after_error(result: Any) -> None:
    if result is None or result.success:
        return
    for stack, dropped in _DROPPED.values():
        present: set[str] = set()
        with contextlib.suppress(ClusterError), stack.primary()._own_session() as connection:
            connection.execute("SET lock_timeout = '1s'")
            present = {index.name for index in list_indexes(connection)}
        if missing := [index for index in dropped if index.name not in present]:
            notices.print_notice(_describe(missing, "Unless you go on with the lab"), stderr=True)


def _describe(dropped: Sequence[Index], condition: str) -> str:
    statements = "".join(f"\n    {index.definition};" for index in dropped)
    names = join_with_and(index.name for index in dropped)
    return f"The lab has dropped the index {names}. {condition}, restore it with:{statements}"
