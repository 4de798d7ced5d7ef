"""Persistent formats: the parameters of experiments, and the fields that runs and clusters store."""

import dataclasses
import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from labkit.clusters.providers.embedded import state
from labkit.experiments.catalogue import EXPERIMENTS
from labkit.results import event_types, layout
from labkit.results.parquet import SCHEMAS
from labkit.results.schema import BLOCK_CLASSES, RunRecord, Summary

LIST = "fields.json"


def parameters() -> Mapping[str, str]:
    """Map each experiment parameter to the type of its default and its allowed choices."""
    found = {}
    for name, experiment in EXPERIMENTS.items():
        for row in experiment.parameters.table():
            words = [word for word in row["range"].split(", ") if not isinstance(row["default"], int | float)]
            found[f"{name} {row['name']}"] = ", ".join([type(row["default"]).__name__, *filter(None, words)])
    return found


def lost(before: str, now: str) -> Iterator[str]:
    """Yield the choices that a parameter no longer accepts, and any change in the type of its default."""
    kind, *words = now.split(", ")
    first, *others = before.split(", ")
    if kind != first:
        yield f"its default is of type {kind}, and was {first}"
    if words or kind != "str":  # a string parameter without choices accepts any text
        yield from (f"{word} is gone" for word in others if word not in words)


def stored() -> Mapping[str, str]:
    """Return the fields of run.json, its blocks, events, tables, summary.json and cluster.json, by path."""
    found = dict(_fields(RunRecord, "run.json"))
    for experiment, block in BLOCK_CLASSES.items():
        found |= _fields(block, f"run.json blocks {experiment}")
    for kind, event in event_types.map_kinds_to_event_classes().items():
        found |= _fields(event, f"events.jsonl {kind}")
    found |= _fields(Summary, "summary.json")
    found |= {table: ", ".join(schema.names) for table, schema in SCHEMAS.items()}
    names = (layout.RECORD, layout.EVENTS, layout.LOGS, layout.DERIVED, layout.NOTEBOOK, layout.PAGE, layout.SUMMARY)
    found["files of a run"] = ", ".join(names)
    for name, kept in {"cluster.json": state.ClusterState, "cluster.json nodes": state.NodeState}.items():
        found[name] = ", ".join(field.name for field in dataclasses.fields(kept))
    return found


def read(release: Path) -> dict[str, str]:
    """Return what `stored` returned in a release."""
    return json.loads((release / LIST).read_text(encoding="utf-8"))


def _fields(model: type[BaseModel], path: str) -> Iterator[tuple[str, str]]:
    """List the field names of a record, including those of nested records."""
    schema = model.model_json_schema()
    records = schema.pop("$defs", {})

    def below(part: Mapping[str, Any], path: str) -> Iterator[tuple[str, str]]:
        if "$ref" in part:
            part = records[part["$ref"].rpartition("/")[2]]
        if "properties" in part:
            yield path, ", ".join(part["properties"])
            for name, inner in part["properties"].items():
                yield from below(inner, f"{path} {name}")
        for inner in (part.get("items"), part.get("additionalProperties"), *part.get("anyOf", ())):
            if isinstance(inner, dict):
                yield from below(inner, path)

    yield from below(schema, path)


if __name__ == "__main__":
    print(json.dumps(dict(sorted(stored().items())), indent=1, ensure_ascii=False))
