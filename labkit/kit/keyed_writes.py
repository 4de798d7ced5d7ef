"""Prepares a load of HTTP requests that have a `key` or a `sent_key`, so that `labkit.audit` can check their rows."""

import contextlib
from collections.abc import Collection, Sequence

from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.errors import BadInput, ClusterError
from labkit.kit import reissued_keys
from labkit.kit.http_api import list_json_fields, send_once
from labkit.loadgen.http_api.responses import decompress_body, describe_unreadable_encoding
from labkit.loadgen.http_api.workload import ApiWorkload, NamedRequest
from labkit.results.key_log import WHOLE_BODY, KeyLogFile, read_response_key
from labkit.results.schema.events import KeyedWritesTarget
from labkit.results.store import Run

_PROBE_ATTEMPTS = 5  # the API may reject some of the rows that a request takes its values from
_PRIMARY_STATE_SQL = """
SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8), txid_snapshot_xmin(txid_current_snapshot()),
       current_setting('synchronous_commit') = 'off' OR EXISTS (
           SELECT FROM pg_db_role_setting, unnest(setconfig) AS setting
           WHERE setting ~* '^synchronous_commit=(of|f|n|0)'),
       (pg_current_wal_insert_lsn() - '0/0')::bigint"""


def prepare_key_logging(run: Run, cluster: Cluster, arms: Collection[ApiWorkload]) -> None:
    """Record the primary's state, and send one write for each `key` to check that its response has that field.

    These writes are in the key log like those of the load. Raises BadInput, LoadError and ClusterError.
    """
    _record_target(run, cluster, [request for workload in arms for request in workload.requests])
    with contextlib.closing(KeyLogFile(run.path, run.epoch_ns)) as key_log:
        for workload in arms:
            for request in workload.requests:
                if request.key is not None:
                    _probe_response_key(workload, request, request.key, key_log)


def _probe_response_key(workload: ApiWorkload, request: NamedRequest, key: str, key_log: KeyLogFile) -> None:
    for _ in range(_PROBE_ATTEMPTS):
        write = key_log.record_sent(request.name)
        response = send_once(workload.origin, request.template, request.expected_statuses, request.expected_text)
        body = decompress_body(response.body)
        key_log.record_response(write, response.status, response.ok, body, key)
        if response.ok and response.status < 400:
            break
    else:
        failure = f"status {response.status}: {response.excerpt or 'no body'}"
        raise BadInput(f"key: {request.name} failed {_PROBE_ATTEMPTS} times before the load, last with {failure}")
    if read_response_key(body, key) is None:
        if problem := describe_unreadable_encoding(response.headers.get("Content-Encoding", "")):
            raise BadInput(f"key: {problem}")
        fields = ""
        with contextlib.suppress(ValueError):
            fields = workload.mask_secrets(", ".join(list_json_fields(response.json())))
        found = f"its fields are {fields:.200}" if fields else "it is not a JSON object with fields"
        remedy = make_text_remedy("name the field with the id, or a unique field of the request as `sent_key`")
        if read_response_key(body, WHOLE_BODY) is not None:
            remedy = make_text_remedy('pass key="." if the whole body is the id, or else use `sent_key`')
        problem = "is not just an id" if key == WHOLE_BODY else f"has no id in the field {key!r}"
        raise BadInput(f"key: the response to {request.name} {problem}; {found}", remedy=remedy)


def _record_target(run: Run, cluster: Cluster, requests: Sequence[NamedRequest]) -> None:
    primary, started = cluster.primary(), {}
    for replica in cluster.replicas():
        with contextlib.suppress(ClusterError), replica._own_session() as connection:
            if start_time := reissued_keys.read_start_time(connection):
                started[replica.name] = start_time
    with primary._own_session() as connection:
        if len(sql.read_pg_stat_replication(connection)) < len(started):
            started = {}  # A cascading replica keeps its WAL receiver when the primary crashes.
        started[primary.name] = reissued_keys.read_start_time(connection)
        timeline, oldest_xid, commits_asynchronously, start_lsn = sql.fetch_row(connection, _PRIMARY_STATE_SQL)
        target = KeyedWritesTarget(
            response_keys={request.name: request.key for request in requests if request.key},
            requests=list(dict.fromkeys(request.name for request in requests if request.logs_keys)),
            system_identifier=sql.read_system_identifier(connection),
            primary=primary.name,
            timeline=int(timeline, 16),
            oldest_xid=oldest_xid,
            started=started,
            commits_asynchronously=commits_asynchronously,
            start_lsn=start_lsn,
        )
    run.record_event(target)
