"""The result of a managed switchover serves programs that expect a node, and those that expect its name."""

import copy
import json

from labkit.clusters.node import Node
from labkit.ha.managers.named_node import NamedNode


def test_it_is_both_the_node_and_its_name():
    node = Node("pg2", "127.0.0.1", 5433, None, {"labkit_app": "secret"})
    new = NamedNode(node)
    assert isinstance(new, Node)
    assert (new.url, new.port) == (node.url, 5433)
    assert node == new == NamedNode(node) == "pg2" == copy.deepcopy(new)
    assert new != "pg1"
    assert ({"pg2": 1}[new], json.dumps(new), f"{new}", new.upper()) == (1, '"pg2"', "pg2", "PG2")
