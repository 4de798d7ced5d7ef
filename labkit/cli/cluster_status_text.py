"""Formats a cluster's status for the terminal."""

import textwrap
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from labkit._internal.number_formatting import format_quantity
from labkit.cli import manager_status


def format_cluster_status(clusters: Sequence[dict[str, Any]]) -> Iterator[str]:
    for cluster in clusters:
        yield f"{cluster['name']}  ({cluster['provider']}, PostgreSQL {cluster['version'] or 'unknown'})"
        if cluster["binaries"]:
            yield f"  binaries {cluster['binaries']}"
        if cluster["manager"]:
            yield f"  {manager_status.format_manager_line(cluster['manager'])}"
        if cluster["problem"]:
            yield textwrap.indent(f"! {cluster['problem']}", "  ")
        yield from (f"  ! {note}" for note in cluster.get("notes", ()))
        if cluster["nodes"]:
            yield from _format_node_table(cluster["nodes"], manager_status.format_member_states(cluster["manager"]))
        for lag in cluster["external_subscribers"]:
            seconds = "" if lag["lag_s"] is None else f", {lag['lag_s']:.3f} s"
            yield f"  external subscriber on {lag['name']}: {lag['state']}, lag {lag['lag_bytes']:,} bytes{seconds}"
        for slot in cluster["inactive_slots"]:
            retains = f"retains {format_quantity(slot['retained_wal_bytes'] or 0, 'byte')} of WAL on the primary"
            state = "has lost the WAL that it needs" if slot["wal_status"] == "lost" else retains
            yield f"  the inactive {slot['type']} slot {slot['name']} {state}"


def _format_role(node: Mapping[str, Any]) -> str:
    if node["login_refused"]:
        return "login refused"
    state = "no reply" if node["running"] else "down"
    return node["role"] or (state if node["kind"] == "member" else f"{node['kind']}, {state}")


def _format_node_table(nodes: Sequence[dict[str, Any]], manager_states: Mapping[str, str]) -> Iterator[str]:
    roles = [_format_role(node) for node in nodes]
    width, name_width = max(10, *map(len, roles)), max(5, *(len(node["name"]) for node in nodes))
    yield (
        f"  {'node':<{name_width}} {'role':<{width}} {'port':>5} {'pid':>8}  {'LSN':<12} {'lag bytes':>10} {'lag s':>8}"
        f"  {'upstream':<{max(8, name_width)}}  replication" + ("   manager's view" if manager_states else "")
    )
    for node, role in zip(nodes, roles, strict=True):
        lag_bytes = "-" if node["lag_bytes"] is None else f"{node['lag_bytes']:,}"
        lag_s = "-" if node["lag_s"] is None else f"{node['lag_s']:.3f}"
        replication = " ".join(word for word in (node["replication"], node["sync_state"]) if word) or "-"
        if node["replay_paused"]:
            replication += ", replay paused"
        if node["apply_delay_s"]:
            replication += f", delayed {node['apply_delay_s']:g} s"
        yield (
            f"  {node['name']:<{name_width}} {role:<{width}} {node['port']:>5} {node.get('pid') or '-':>8}  "
            f"{node['lsn'] or '-':<12} {lag_bytes:>10} {lag_s:>8}  "
            f"{node['upstream'] or '-':<{max(8, name_width)}}  {replication:<12}  "
            f"{manager_states.get(node['name'], '')}".rstrip()
        )
    for node in nodes:
        if "data_directory" in node:
            yield f"  {node['name']:<{name_width}} data {node['data_directory']}  log {node['log']}"
