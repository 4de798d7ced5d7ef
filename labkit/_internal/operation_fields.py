"""The fields of an operation on a cluster, such as a kill, and the description that is rendered from them."""

from typing import NamedTuple

_TEMPLATES = {
    "limit": "limit {0} to {cpus} CPU",
    "lift": "lift the CPU limit of {0}",
    "delay": "delay {0} {delay_ms} ms",
    "synchronous": "synchronous {mode}",
    "undo": "undo failover",
}


class OperationFields(NamedTuple):
    """The fields that a run stores in a `UserOperation`."""

    verb: str
    targets: tuple[str, ...]
    arguments: dict[str, str | None]

    def describe(self) -> str:
        """Return a description such as `kill pg1` or `configure pg1 work_mem=6MB`."""
        if template := _TEMPLATES.get(self.verb):
            return template.format(*self.targets, **self.arguments)
        arguments = ", ".join(f"{name}={value}" if value else name for name, value in self.arguments.items())
        return " ".join([self.verb, *self.targets, arguments]).strip()


def parse_description(description: str) -> OperationFields:
    """Recover the fields from a description, which is all that labkit 0.6.0 and earlier stored."""
    verb, *words = description.split(" ")
    match verb, words:
        case "limit", [node, "to", cpus, "CPU"]:
            return OperationFields(verb, (node,), {"cpus": cpus})
        case "lift", [*_, node]:
            return OperationFields(verb, (node,), {})
        case "delay", [node, delay_ms, "ms"]:
            return OperationFields(verb, (node,), {"delay_ms": delay_ms})
        case "synchronous", _:
            return OperationFields(verb, (), {"mode": " ".join(words)})
        case "configure", [node, *settings]:
            pairs = (setting.rstrip(",").partition("=") for setting in settings if setting)
            return OperationFields(verb, (node,), {name.lower(): value or None for name, _, value in pairs})
    return OperationFields(verb, () if verb == "undo" else tuple(words), {})
