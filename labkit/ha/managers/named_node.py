"""The result of a switchover under an HA manager."""

from __future__ import annotations

from typing import Any, Self

from labkit._internal.yaml_text import register_as_yaml_text
from labkit.clusters.node import Node


class NamedNode(str, Node):
    """A node that is also its own name, because programs use the result of a managed switchover as either."""

    _node: Node

    def __new__(cls, node: Node) -> Self:
        return super().__new__(cls, node.name)

    def __init__(self, node: Node) -> None:
        self._node = node

    def __getattribute__(self, name: str) -> Any:
        """Take all but the string's members from the cluster's own Node object, which may be of a subclass."""
        if name == "_node" or name.startswith("__") or hasattr(str, name):
            return super().__getattribute__(name)
        return getattr(self._node, name)

    def __eq__(self, other: object) -> bool:
        return other is self._node or self.name == other

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(self.name)

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        return str, (self.name,)


register_as_yaml_text(NamedNode)
