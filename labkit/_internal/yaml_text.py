"""Lets PyYAML write labkit's subclasses of str as plain text."""

from typing import Any

import yaml


def register_as_yaml_text(cls: type[str]) -> None:
    """Register a class and its subclasses with PyYAML, whose `safe_dump` would refuse them, and `dump` tag them."""
    for name in ("SafeDumper", "Dumper", "CSafeDumper", "CDumper"):
        dumper_class: Any = getattr(yaml, name, yaml.Dumper)  # the C classes exist only with libyaml
        dumper_class.add_multi_representer(cls, lambda dumper, value: dumper.represent_str(str(value)))
