"""The interface of the HTTP service: routes, parameters, responses and Prometheus metrics."""

from collections.abc import Iterator, Mapping
from typing import Any

from labkit.loadgen.service import openapi
from labkit.loadgen.service.app import make_app
from labkit.loadgen.service.metrics import ServiceMetrics


def routes() -> Mapping[str, str]:
    """List the served routes, as the OpenAPI document describes them, and the Prometheus metrics."""
    metrics = ServiceMetrics()
    app = make_app(None, metrics)
    paths, records = (
        openapi.build_openapi_document()["paths"],
        openapi.build_openapi_document()["components"]["schemas"],
    )
    found = {}
    for route in app.routes:
        for method, operation in paths.get(route.path, {"get": {}}).items():
            found[f"{method.upper()} {route.path}"] = ", ".join(dict.fromkeys(_of(operation, records)))
    names = [family.name for family in metrics.registry.collect() if family.name.startswith("labkit")]
    return found | dict.fromkeys((f"metric {name}" for name in names), "")


def _of(operation: Mapping[str, Any], records: Mapping[str, Any]) -> Iterator[str]:
    yield from (f"?{each['name']}" for each in operation.get("parameters", ()) if each["in"] == "query")
    for status, answer in operation.get("responses", {}).items():
        yield status
        yield from answer.get("headers", ())
        for kind, content in answer["content"].items():
            yield kind
            schema = content["schema"].get("items", content["schema"])
            yield from records.get(schema.get("$ref", "").rpartition("/")[2], {}).get("properties", ())
