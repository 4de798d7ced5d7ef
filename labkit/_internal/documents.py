"""Files that people bring: their text, and YAML."""

from __future__ import annotations

import codecs
import re
from collections.abc import Hashable
from pathlib import Path
from typing import Any

import yaml

from labkit._internal.units import MIB
from labkit.errors import BadInput

# UTF-32 comes first: its mark begins with that of UTF-16.
_MARKS = {
    "UTF-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),
    "UTF-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
}
_YAML = "tag:yaml.org,2002:"


def read_text(file: Path, most_mib: int = 1) -> str:
    """The text of a file, or of a pipe, which can be read once only. Lines end in `\\n`, whatever they ended in.

    It is UTF-8, unless a byte-order mark says otherwise. Raises BadInput, which names the file and says why not.
    """
    try:
        with file.open("rb") as opened:
            content = opened.read(most_mib * MIB + 1)
    except OSError as error:
        raise BadInput(f"{file} cannot be read: {error.strerror}") from error
    if len(content) > most_mib * MIB:
        raise BadInput(f"{file} cannot be read: it is larger than {most_mib} MiB, the limit for such a file")
    encoding = next((name for name, marks in _MARKS.items() if content.startswith(marks)), "UTF-8")
    try:
        text = content.decode(encoding).removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        line = content[: error.start].decode(encoding, "replace").count("\n") + 1
        raise BadInput(f"{file} cannot be read: line {line} is not text in {encoding}; save it as UTF-8") from error
    if "\0" in text:
        reason = "it holds zero bytes, as UTF-16 without a byte-order mark does; save it as UTF-8"
        raise BadInput(f"{file} cannot be read: {reason}")
    return re.sub(r"\r\n?", "\n", text)


class _StrictLoader(yaml.SafeLoader):
    """A key that is given twice in one mapping is a mistake; YAML's own loader would take the last one.

    A value is the text as it is written, as on the command line: to YAML 1.1 `1000:5` is 60005, `0123` is 83 and `off`
    is false. Only what is empty, `~` or `null` is None.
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
        if _size(node, {}) > MIB:
            raise BadInput("with its aliases written out it is larger than 1 MiB, the limit for such a file")
        return super().construct_document(node)


_StrictLoader.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in known if tag in (f"{_YAML}null", f"{_YAML}merge")]
    for first, known in yaml.SafeLoader.yaml_implicit_resolvers.items()
}


def _size(node: yaml.Node, known: dict[yaml.Node, int]) -> int:
    """The characters of a node with its aliases written out; each node is looked at once."""
    if isinstance(node, yaml.ScalarNode):
        return len(node.value) + 1
    if node not in known:
        parts = node.value if isinstance(node, yaml.SequenceNode) else [each for pair in node.value for each in pair]
        known[node] = 1 + sum(_size(part, known) for part in parts)
    return known[node]


def from_yaml(text: str) -> Any:
    """What a YAML text holds, as texts in lists and mappings. Raises BadInput, which says where it is wrong.

    It does not say in which file: the caller adds that.
    """
    try:
        return yaml.load(text, _StrictLoader)
    except yaml.MarkedYAMLError as error:
        found, context = error.problem_mark or error.context_mark, f"{error.context}, " if error.context else ""
        where = f" in line {found.line + 1}, column {found.column + 1}" if found else ""
        raise BadInput(f"not valid YAML: {context}{error.problem}{where}") from error
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise BadInput(f"not valid YAML: {error.reason} (#x{error.character:04x}) in line {line}") from error
    except RecursionError:
        raise BadInput("it is nested too deeply, or an alias stands within what it names") from None
    except (ValueError, LookupError, AttributeError) as error:  # PyYAML's, for `!!int x`, `!!bool x`, `!!timestamp x`
        raise BadInput("not valid YAML: a value is not of the type that its `!!` names") from error


def read_yaml(file: Path) -> Any:
    """What a YAML file holds. Raises BadInput, which names the file."""
    text = read_text(file)
    try:
        return from_yaml(text)
    except BadInput as error:
        raise BadInput([f"{file}: {problem}" for problem in error.problems]) from error
