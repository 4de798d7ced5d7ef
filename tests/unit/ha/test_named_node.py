"""The result of a managed switchover serves programs that expect a node, and those that expect its name."""

import copy
import json

import pytest
import yaml

from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.programs import ProgramOutput
from labkit.clusters.query_values import Lsn
from labkit.ha.managers.named_node import NamedNode


def test_it_is_both_the_node_and_its_name():
    node = Node("pg2", "127.0.0.1", 5433, None, {"labkit_app": "secret"})
    new = NamedNode(node)
    assert isinstance(new, Node)
    assert (new.url, new.port) == (node.url, 5433)
    assert node == new == NamedNode(node) == "pg2" == copy.deepcopy(new)
    assert new != "pg1"
    assert ({"pg2": 1}[new], json.dumps(new), f"{new}", new.upper()) == (1, '"pg2"', "pg2", "PG2")


@pytest.mark.parametrize("dumper", ["SafeDumper", "Dumper", "CSafeDumper", "CDumper"])
def test_results_that_are_strings_are_written_as_plain_yaml(dumper):
    node = Node("pg2", "127.0.0.1", 5433, None, {"labkit_app": "secret"})
    new = NamedNode(node)
    results = [new, {new: new}, node.url, node.url.django(), ProgramOutput("done"), Lsn("0/10")]
    dumper_class = getattr(yaml, dumper, yaml.Dumper)
    assert yaml.dump(results, Dumper=dumper_class) == yaml.dump(json.loads(json.dumps(results)), Dumper=dumper_class)
