"""Parsing of shell code with tree-sitter-bash, and workarounds for that grammar's faults."""

import re
from collections.abc import Iterator
from itertools import pairwise

import tree_sitter_bash
from tree_sitter import Language, Node, Parser

_SIMPLE_COMMANDS = ("command", "declaration_command", "unset_command", "file_redirect", "redirected_statement")
_BASH = Language(tree_sitter_bash.language())
_UNBRACED_PARAMETER = re.compile(r"(?<![\\$])\$([A-Za-z_]\w*|\d)")  # $PGDATA or $1, but not \$PGDATA or $$1


def parse_script(text: str) -> Node:
    """Parse shell code, and work around two faults for which the grammar reports no error."""
    # The grammar splits the word $A/$B/c in two, unless the names are in braces.
    braced = _UNBRACED_PARAMETER.sub(r"${\1}", text.replace("\r", ""))
    source = braced.encode(errors="replace") + b"\n"
    root = Parser(_BASH).parse(source).root_node
    # The grammar may take the next line for more arguments, for example after a pipeline of three commands.
    for _ in range(text.count("\n")):
        end = min(_find_missed_line_ends(root, source), default=0)
        if not end:
            break
        source = source[:end] + b";" + source[end:]
        root = Parser(_BASH).parse(source).root_node
    return root


def _find_missed_line_ends(node: Node, source: bytes) -> Iterator[int]:
    """Yield the offsets at which a parsed command continues over a line break that has no backslash."""
    children = list_children(node)
    if node.type in _SIMPLE_COMMANDS:
        for left, right in pairwise(children):
            gap = source[left.end_byte : right.start_byte + 1]
            if b"\n" in gap.replace(b"\\\n", b""):
                yield left.end_byte
    for child in children:
        yield from _find_missed_line_ends(child, source)


def get_text(node: Node) -> str:
    return (node.text or b"").decode(errors="replace")


def list_children(node: Node) -> list[Node]:
    """Return a node's children without comments."""
    return [child for child in node.children if child.type != "comment"]


def list_parts(node: Node) -> list[Node]:
    """Return a node's children without comments, keywords and punctuation."""
    return [child for child in node.named_children if child.type != "comment"]


def flatten_test(node: Node) -> Iterator[Node]:
    """Yield the words of a test, because the grammar gives `!`, `-a` and `-o` the wrong precedence."""
    for child in node.children:
        if child.type.endswith("_expression") or child.type in ("redirected_statement", "command", "negated_command"):
            yield from flatten_test(child)
        else:
            yield child
