"""Results that are subclasses of str are written as plain YAML."""

import json

import pytest
import yaml

from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.programs import ProgramOutput
from labkit.clusters.query_values import Lsn


@pytest.mark.parametrize("dumper", ["SafeDumper", "Dumper", "CSafeDumper", "CDumper"])
def test_results_that_are_strings_are_written_as_plain_yaml(dumper):
    node = Node("pg2", "127.0.0.1", 5433, None, {"labkit_app": "secret"})
    results = [node.url, {node.url: node.url}, node.url.django(), ProgramOutput("done"), Lsn("0/10")]
    dumper_class = getattr(yaml, dumper, yaml.Dumper)
    assert yaml.dump(results, Dumper=dumper_class) == yaml.dump(json.loads(json.dumps(results)), Dumper=dumper_class)
