"""Prepares a load of HTTP requests that have a `key` or a `sent_key`, so that `labkit.audit` can check their rows."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping

from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.kit import reissued_keys
from labkit.results import key_log
from labkit.results.schema.events import KeyedWritesTarget
from labkit.results.store import Run

_SECRET_FIELD = re.compile(r"(pass(word|wd)?|pwd|secret|token|jwt|api_?key)$", re.IGNORECASE)
_PRIMARY_STATE_SQL = """
SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8), txid_snapshot_xmin(txid_current_snapshot()),
       current_setting('synchronous_commit') = 'off' OR EXISTS (
           SELECT FROM pg_db_role_setting, unnest(setconfig) AS setting
           WHERE setting ~* '^synchronous_commit=(of|f|n|0)')"""


def check_key_arguments(key: object, sent_key: object, json_template: object) -> list[str]:
    """Return the problems with a request's `key` and `sent_key`. `json_template` is its argument `json`."""
    if key is None and sent_key is None:
        return []
    if key is not None and sent_key is not None:
        return ["key, sent_key: give only one of them"]
    argument, field = ("sent_key", sent_key) if key is None else ("key", key)
    if not isinstance(field, str) or not field:
        return [f"{argument}: must be the name of a field, such as 'id' or 'data.id'"]
    if _SECRET_FIELD.search(field):
        return [f"{argument}: {field!r} looks like a secret, and keys are stored in the run; name another field"]
    if key is not None:
        return []
    template = key_log.find_field(json_template, field)
    if template is None:
        return [f"sent_key: the request's `json` has no field {field!r}"]
    if not isinstance(template, str) or "{n}" not in template.replace("{{", ""):
        return [f"sent_key: the field {field!r} must be unique for each request; put {{n}} into its value"]
    return []


def check_response_key(request_name: str, key: str, body: bytes) -> list[str]:
    """Return a problem if a successful response lacks the field `key`. The message has field names, but no values."""
    if key_log.read_response_key(body, key) is not None:
        return []
    try:
        content = f"its fields are {', '.join(_list_fields(json.loads(body))[:20]) or 'none'}"
    except (ValueError, RecursionError):
        content = "it is not JSON"
    return [
        f"key: the response to {request_name} has no number or text in {key!r}; {content}. If the API returns no id, "
        "name a unique field of the request with `sent_key`"
    ]


def _list_fields(document: object, prefix: str = "") -> list[str]:
    if isinstance(document, list) and document:
        document = {"0": document[0]}
    if not isinstance(document, dict):
        return [prefix[:-1]] if prefix else []
    return [field for name, value in document.items() for field in _list_fields(value, f"{prefix}{name}.")]


def record_target(run: Run, cluster: Cluster, keys: Mapping[str, str], sent_keys: Mapping[str, str]) -> None:
    """Record the keys' fields by request name, and the primary's state. Call this before the first write is sent."""
    primary = cluster.primary()
    with primary.session() as connection:
        timeline, oldest_xid, commits_asynchronously = sql.fetch_row(connection, _PRIMARY_STATE_SQL)
        target = KeyedWritesTarget(
            response_keys=dict(keys),
            sent_keys=dict(sent_keys),
            system_identifier=sql.read_system_identifier(connection),
            primary=primary.name,
            timeline=int(timeline, 16),
            oldest_xid=oldest_xid,
            started=reissued_keys.read_start_time(connection),
            commits_asynchronously=commits_asynchronously,
        )
    run.record_event(target)
