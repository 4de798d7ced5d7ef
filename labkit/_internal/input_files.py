"""Reading of text and YAML files that users supply."""

import re
from collections.abc import Hashable
from pathlib import Path
from typing import Any

import yaml

from labkit._internal.number_formatting import MIB
from labkit._internal.text_decoding import read_byte_order_mark
from labkit.errors import BadInput

_YAML_TAG = "tag:yaml.org,2002:"


def read_text(file: Path, max_mib: int = 1) -> str:
    """Read a file or pipe in one pass and return its text, with all line endings converted to `\\n`.

    The encoding is UTF-8 unless there is a byte-order mark. Raises BadInput with the file name and the reason.
    """
    try:
        with file.open("rb") as opened:
            content = opened.read(max_mib * MIB + 1)
    except OSError as error:
        raise BadInput(f"{file} cannot be read: {error.strerror}") from error
    if len(content) > max_mib * MIB:
        raise BadInput(f"{file} cannot be read: it is larger than {max_mib} MiB, the limit for such a file")
    encoding = read_byte_order_mark(content).upper() or "UTF-8"
    try:
        text = content.decode(encoding).removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        line = content[: error.start].decode(encoding, "replace").count("\n") + 1
        raise BadInput(f"{file} cannot be read: line {line} is not text in {encoding}; save it as UTF-8") from error
    if "\0" in text:
        reason = "it contains NUL bytes, like UTF-16 without a byte-order mark; save it as UTF-8"
        raise BadInput(f"{file} cannot be read: {reason}")
    return re.sub(r"\r\n?", "\n", text)


class _StrictYamlLoader(yaml.SafeLoader):
    """A YAML loader that rejects duplicate keys (PyYAML would keep the last) and leaves scalars as strings.

    Values are taken literally, as on the command line: YAML 1.1 would read `1000:5` as 60005, `0123` as 83 and `off` as
    false. Only an empty value, `~` and `null` become None.
    """

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Hashable, Any]:
        lines: dict[Hashable, int] = {}
        for key_node, _ in node.value:
            key: Hashable = key_node.value if isinstance(key_node, yaml.ScalarNode) else id(key_node)
            line = key_node.start_mark.line + 1
            if key in lines:
                where = f"line {line}" if lines[key] == line else f"lines {lines[key]} and {line}"
                raise BadInput(f"{key!r} is given twice, in {where}")
            lines[key] = line
        return super().construct_mapping(node, deep)

    def construct_document(self, node: yaml.Node) -> Any:
        if _measure_expanded_size(node, {}) > MIB:
            raise BadInput("with its aliases expanded, the YAML is larger than 1 MiB, the limit for such a file")
        return super().construct_document(node)


_StrictYamlLoader.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in resolvers if tag in (f"{_YAML_TAG}null", f"{_YAML_TAG}merge")]
    for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
}


def _measure_expanded_size(node: yaml.Node, cache: dict[yaml.Node, int]) -> int:
    """Return the number of characters in a node with its aliases expanded. Each node is visited once."""
    if isinstance(node, yaml.ScalarNode):
        return len(node.value) + 1
    if node not in cache:
        parts = node.value if isinstance(node, yaml.SequenceNode) else [child for pair in node.value for child in pair]
        cache[node] = 1 + sum(_measure_expanded_size(part, cache) for part in parts)
    return cache[node]


def parse_yaml(text: str) -> Any:
    """Parse YAML into lists, mappings and strings.

    Raises BadInput with the position of the error. The caller adds the file name.
    """
    try:
        return yaml.load(text, _StrictYamlLoader)
    except yaml.MarkedYAMLError as error:
        mark, context = error.problem_mark or error.context_mark, f"{error.context}, " if error.context else ""
        where = f" in line {mark.line + 1}, column {mark.column + 1}" if mark else ""
        raise BadInput(f"not valid YAML: {context}{error.problem}{where}") from error
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise BadInput(f"not valid YAML: {error.reason} (#x{error.character:04x}) in line {line}") from error
    except RecursionError:
        raise BadInput("the YAML is nested too deeply, or an alias refers to itself") from None
    # PyYAML raises these errors for `!!int x`, `!!bool x` and `!!timestamp x`.
    except (ValueError, LookupError, AttributeError) as error:
        raise BadInput("not valid YAML: a value does not match its `!!` type tag") from error


def read_yaml(file: Path) -> Any:
    """Read and parse a YAML file. Raises BadInput with the file name."""
    text = read_text(file)
    try:
        return parse_yaml(text)
    except BadInput as error:
        raise BadInput([f"{file}: {problem}" for problem in error.problems]) from error
