"""The shell's word expansion: quotes, parameters, command substitutions and here-documents. Globs stay as they are."""

import re
from collections.abc import Callable, Mapping, Sequence

from tree_sitter import Node

from labkit.clusters.providers.compose.shell_state import ShellState
from labkit.clusters.providers.compose.shell_syntax import get_text
from labkit.clusters.providers.compose.shell_values import (
    QUOTED,
    SEPARATOR,
    UNKNOWN,
    expand_parameter,
    join_fields,
    split_fields,
)

_CONCATENATIONS = ("concatenation", "command_name", "variable_assignment")
_SPLIT_UNLESS_QUOTED = ("simple_expansion", "expansion", "command_substitution", "process_substitution")
_SUPPORTED_IFS = frozenset(",:;|=")  # White space always splits.
_ESCAPE_IN_WORD = re.compile(r"\\\n|\\(.)")  # a continued line, or \ before any character
_ESCAPE_IN_STRING = re.compile(r'\\\n|\\([$`"\\])')  # a continued line, or \$ \` \" \\


class WordExpander:
    """Turns syntax nodes into values. `substitute` follows the statements inside `$(…)`, and returns their output."""

    def __init__(self, shell: ShellState, substitute: Callable[[Sequence[Node]], str]) -> None:
        self._shell = shell
        self._substitute = substitute
        self._handlers: Mapping[str, Callable[[Node], str]] = {
            "simple_expansion": self._expand_parameter,  # $@
            "expansion": self._expand_parameter,  # ${name:-default}
            "command_substitution": self._expand_substitution,  # $(command)
            "process_substitution": self._expand_substitution,  # <(command)
            "array": self._expand_array,  # (one two)
            "raw_string": _expand_single_quotes,  # 'text'
            "ansi_c_string": _expand_single_quotes,  # $'text'
            "string": self._expand_double_quotes,  # "text"
            "word": _expand_bare_word,
            "herestring_redirect": self._expand_here_string,  # <<<text
            "heredoc_redirect": self._expand_here_document,  # <<END
        }

    def expand_words(self, nodes: Sequence[Node]) -> list[str]:
        """Expand nodes with field splitting, as for a command's arguments."""
        return [word for node in nodes for word in split_fields(self._expand(node, is_split=True))]

    def expand_unsplit(self, node: Node) -> str:
        """Expand a node without field splitting, as for an assignment."""
        return self._expand(node).replace(QUOTED, "")

    def forget_variables(self, node: Node) -> None:
        """Make the variables unknown that an arithmetic expression names, because it may assign them."""
        if node.type in ("variable_name", "word"):
            self._shell.variables[get_text(node)] = UNKNOWN
        elif node.type not in ("expansion", "command_substitution"):
            for child in node.children:
                self.forget_variables(child)

    def _expand(self, node: Node, *, is_split: bool = False) -> str:
        """Return a node's value with the markers of `shell_values`."""
        if node.type in _CONCATENATIONS:
            return "".join(self._expand(child, is_split=is_split) for child in node.children)
        value = self._handlers.get(node.type, self._expand_other)(node)
        if is_split and node.type in _SPLIT_UNLESS_QUOTED:
            separators = "".join(_SUPPORTED_IFS.intersection(self._shell.variables.get("IFS", "")))
            return re.sub(rf"[\s{re.escape(separators)}]", SEPARATOR, value)
        return value

    def _expand_parameter(self, node: Node) -> str:
        if not node.named_children or node.children[1] != node.named_children[0]:  # such as ${#name}
            return UNKNOWN
        name = get_text(node.children[1])
        modifier = "".join(map(get_text, node.children_by_field_name("operator")))
        operands = [self.expand_unsplit(operand) for operand in node.named_children[1:]]
        value = expand_parameter(self._shell.look_up(name), modifier, operands)
        if modifier.endswith("="):  # ${name:=default} also assigns
            self._shell.variables[name] = value
        return value

    def _expand_substitution(self, node: Node) -> str:
        output = self._substitute(node.named_children)
        uses_file = "<" in get_text(node).strip()[:3]  # $(<file) or <(command)
        return UNKNOWN if uses_file else output

    def _expand_array(self, node: Node) -> str:
        # The leading separator makes `array+=(more)` begin a new field.
        return SEPARATOR + join_fields(self.expand_words(node.named_children))

    def _expand_double_quotes(self, node: Node) -> str:
        content = self._interpolate(node).strip()[1:-1]
        is_list = get_text(node).endswith(('$@"', '@}"', '[@]}"'))  # An empty "$@" gives no field, unlike "".
        return content if is_list else QUOTED + content

    def _expand_here_string(self, node: Node) -> str:
        return self._expand(node.named_children[-1])

    def _expand_here_document(self, node: Node) -> str:
        delimiter = get_text(node.named_children[0])
        is_literal = any(quote in delimiter for quote in "'\"\\")  # <<'END'
        bodies = [part for part in node.named_children if part.type == "heredoc_body"]
        return "".join(get_text(body) if is_literal else self._interpolate(body) for body in bodies)

    def _expand_other(self, node: Node) -> str:
        """Return the text of a token, such as a number. A larger construct, such as arithmetic, is unknown."""
        if node.named_children:
            self.forget_variables(node)
            return UNKNOWN
        return _unescape_word(get_text(node))

    def _interpolate(self, node: Node) -> str:
        """Replace the expansions inside a string or here-document.

        The text between them comes from the source, because child nodes omit line breaks and may have leading spaces.
        """
        source = node.text or b""
        result, position = "", 0
        for child in node.named_children:
            if child.type.endswith("_content"):
                continue
            end = child.end_byte - node.start_byte
            start = end - len((child.text or b"").lstrip())
            result += _unescape_string(source[position:start]) + self._expand(child)
            position = end
        return result + _unescape_string(source[position:])


def _expand_single_quotes(node: Node) -> str:
    return QUOTED + get_text(node).removeprefix("$")[1:-1]


def _expand_bare_word(node: Node) -> str:
    text = get_text(node)
    if text.startswith("~"):  # The home directory is unknown, because `su` and `gosu` change it.
        _, slash, rest = text.partition("/")
        return UNKNOWN + slash + rest
    return _unescape_word(text)


def _unescape_word(text: str) -> str:
    return _ESCAPE_IN_WORD.sub(r"\1", text.lstrip())


def _unescape_string(text: bytes) -> str:
    return _ESCAPE_IN_STRING.sub(r"\1", text.decode(errors="replace"))
