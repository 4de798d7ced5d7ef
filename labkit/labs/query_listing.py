"""The listing of lab 1's queries: what a load sends for each, and the plan of a built-in one."""

import os
import re
import textwrap
from collections.abc import Mapping
from uuid import UUID

import numpy as np

from labkit._internal.number_formatting import format_quantity
from labkit.clusters.cluster import Cluster
from labkit.errors import BadInput
from labkit.kit.arguments import is_script_text, validate_load_test
from labkit.loadgen.dataset import DatasetSpec
from labkit.loadgen.workloads import READ_WORKLOADS, create_workload
from labkit.loadgen.workloads.base import UUID_OID, ReadWorkload

_INDENT = "    "
_MAX_ROW_CHARS = 100


def describe_queries(cluster: Cluster, queries: Mapping[str, str | os.PathLike[str]], hit_ratio: float) -> str:
    """Return a paragraph for each named workload. Raises BadInput with every name or file that is no workload."""
    paragraphs, problems = [], [] if queries else ["queries: the dict is empty"]
    for name, query in queries.items():
        try:
            paragraphs.append(f"{name}\n{textwrap.indent(_describe_query(cluster, query, hit_ratio), _INDENT)}")
        except BadInput as error:
            problems += [f"{name}: {problem}" for problem in error.problems]
    if problems:
        raise BadInput(problems, subject="queries")
    return "\n\n".join(paragraphs)


def _describe_query(cluster: Cluster, query: str | os.PathLike[str], hit_ratio: float) -> str:
    if isinstance(query, str) and is_script_text(query):  # Only the load knows the script's `define` and `setup`.
        return textwrap.dedent(query).strip()
    request = validate_load_test(cluster, query, "primary", {"hit_ratio": hit_ratio}, in_background=False)
    if mix := request.options.script_mix:
        return "\n\n".join(text.strip() for _, text in mix.texts)
    if request.seeded is None:
        raise BadInput(f"{query!r} is not a read; use {', '.join(READ_WORKLOADS)}, or a pgbench script")
    data = DatasetSpec(**request.seeded.spec.as_json())
    return _describe_builtin(cluster, create_workload(request.options.workload, data, hit_ratio=hit_ratio))


def _describe_builtin(cluster: Cluster, workload: ReadWorkload) -> str:
    """Give the statement, one set of values from the load's own generator, and the primary's plan and result."""
    encoded = next(workload.generate_requests(np.random.default_rng(0)))
    values = [
        UUID(bytes=value) if oid == UUID_OID else value.decode()
        for oid, value in zip(workload.types, encoded, strict=True)
    ]
    statement = re.sub(r"\$(\d+)", r"%(\1)s", workload.statement)  # $1 becomes psycopg's %(1)s
    by_number, primary = {str(number): value for number, value in enumerate(values, 1)}, cluster.primary()
    plan, rows = primary.sql(f"EXPLAIN (COSTS OFF) {statement}", by_number), primary.sql(statement, by_number)
    result = format_quantity(len(rows), "row")
    if len(rows):
        result += ": " + textwrap.shorten(" | ".join(map(str, rows.iloc[0])), _MAX_ROW_CHARS)
    example = ", ".join(f"${number} = '{value}'" for number, value in by_number.items())
    plan_lines = textwrap.indent("\n".join(plan["QUERY PLAN"]), _INDENT)
    return "\n".join([workload.statement, f"For example, with {example}:", plan_lines, _INDENT + result])
