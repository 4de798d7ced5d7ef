"""`labkit.check_reads`: checks that the intended nodes serve a backend's reads."""

from collections.abc import Sequence
from typing import Literal

import pandas as pd

from labkit._internal.notices import print_notice
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.compose.separate_servers import REPLICA_ADVICE
from labkit.errors import BadInput, Declined
from labkit.kit.backend import request_costs, table_scans, waiting
from labkit.kit.backend.discovery.backend_api import describe_request
from labkit.kit.backend.table_scans import SERVED_BY
from labkit.kit.http_api import ApiRequest

_SKIP_CHECK = make_text_remedy(
    "if a cache serves the reads, pass stop=False (in lab 4, set check_reads = False) to go on with a warning"
)


def check_reads(
    stack: Cluster,
    requests: Sequence[ApiRequest],
    on: Literal["primary", "replicas"] | None = None,
    *,
    stop: bool = True,
) -> pd.DataFrame:
    """Find which nodes serve each read, and what it costs them, from every node's pg_stat_user_tables.

        labkit.check_reads(stack, [backend.get_user, backend.search], on="replicas")

    It waits up to 60 s for a backend that is restarting, and then sends each request alone for about 5 s. If a request
    reads over 10,000 rows, counting them takes another 35 s.

    Returns a row for each request's name, with the columns:

    - request: its method, path and body, without secrets.
    - served_by: "primary", "replicas", "no node", or a server outside the cluster.
    - primary, replicas: the table scans per request.
    - scanned_rows: the rows that sequential and index scans read per request; an estimate below 10,000.
    - counted_rows: the same if they were counted, and no other client disturbed the count; otherwise 0.
    - sessions: the connections opened per request. latency_s: the mean latency.

    Raises Declined unless the nodes `on` serve every request, or with `stop=False` warns.
    """
    problems = waiting.list_argument_problems(stack, stop=stop)
    if on not in (None, *table_scans.NODE_GROUPS):
        problems.append(f'on: expected "primary", "replicas" or None, not {on!r:.60}')
    reads = waiting.list_reads(requests, problems)
    if len({request.name for request in reads}) < len(reads):
        raise BadInput("requests: they go to several backends; check each backend in a call of its own")
    waiting.wait_for_backend(reads)
    table = table_scans.measure_requests(stack, reads)
    if on and (table[SERVED_BY] != on).any():
        error = _explain_wrong_nodes(table[table[SERVED_BY] != on], on, reads[0].api.origin.url)
        if stop:
            raise error
        print_notice(f"Warning: {error.reason}", in_hand_in=True)
    table = table_scans.add_row_counts(stack, reads, table)
    for sentence in request_costs.describe_costs({"": {str(name): table[name].to_dict() for name in table}}):
        print_notice(sentence)
    table["request"] = [describe_request(request) for request in reads]
    return table[["request", SERVED_BY, *table_scans.NODE_GROUPS, *table_scans.COSTS]].rename_axis("query")


def _explain_wrong_nodes(wrong: pd.DataFrame, on: str, url: str) -> Declined:
    rows = [
        f"  - {row.Index}: {row.served_by} (scans per request: primary {row.primary}, replicas {row.replicas})"
        for row in wrong.itertuples()
    ]
    reason = "\n".join(["the wrong nodes served these queries:", *rows, f"The {on} must serve each query"])
    if any(map(table_scans.is_separate_server, wrong[SERVED_BY])):
        reason += f". A separate server is not in the cluster: {REPLICA_ADVICE}"
    move = make_text_remedy(f"make the backend at {url} read from the {on}, or remove that query from the reads")
    return Declined(reason, remedy=[move, _SKIP_CHECK])
