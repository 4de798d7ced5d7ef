"""Which commands of a shell script may run, from its tree-sitter-bash syntax tree. Nothing is executed.

If a condition is unknown, both branches are followed, and the variables in which they differ become unknown.
"""

from __future__ import annotations

import posixpath
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import pairwise

import tree_sitter_bash
from tree_sitter import Language, Node, Parser

from labkit.clusters.providers.compose import shell_values
from labkit.clusters.providers.compose.shell_values import (
    QUOTED,
    SEPARATOR,
    UNKNOWN,
    Status,
    join_fields,
    negate,
    split_fields,
)

# These are stored among the variables, so that each branch has its own.
STDIN, STDOUT = "<", ">"
FAILURE = "failed command"  # set by a subclass, and cleared where `set -e` or an endless loop would stop the script
_UNSET = "unset variables"

_BASH = Language(tree_sitter_bash.language())
_SET_BY_SHELL = ("$", "!", "-", "BASH_VERSION", "EUID", "UID", "HOME", "OLDPWD", "OPTARG", "RANDOM", "REPLY", "SECONDS")
_MAX_STEPS = 30_000
_EXACT_ITERATIONS = 12

_Step = Callable[[], Status]


class ScriptReader(ABC):
    """The shell's control flow, variables and builtins. A subclass supplies the files and the programs."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        # Empty while the current position is unreachable.
        self.variables = {**dict.fromkeys((*_SET_BY_SHELL, STDOUT), UNKNOWN), STDIN: "", "PWD": "/", **environment}
        self.exported = {*self.variables, FAILURE, _UNSET}
        self.script = ""  # the path of the current script; empty for the command line
        self._functions: dict[str, tuple[Node, str]] = {}
        self._traps: set[str] = set()
        self._shadowed: dict[str, str] = {}
        self._jumps: list[tuple[str, Status, dict[str, str]]] = []
        self._is_tested = False
        self._steps = 0

    @abstractmethod
    def follow_program(self, words: Sequence[str]) -> Status:
        """Follow a command that is not a function, or a builtin of this class."""

    @abstractmethod
    def test_file(self, option: str, path: str) -> Status:
        """Evaluate a file test such as `-s path`."""

    @abstractmethod
    def report_unknown(self, reason: str) -> None:
        """Record that a part of the current script cannot be judged."""

    def resolve(self, path: str) -> str:
        path = posixpath.normpath(path if path.startswith(UNKNOWN) else posixpath.join(self.variables["PWD"], path))
        return path.replace("//", "/")

    def print(self, text: str) -> None:
        if self.variables and self.variables[STDOUT] != UNKNOWN:
            self.variables[STDOUT] += text

    def follow_text(self, text: str, script: str) -> Status:
        """Follow shell code in the current shell. Raises RecursionError if that takes too many steps."""
        if UNKNOWN in text:
            self.variables[_UNSET] = UNKNOWN
        root = _parse(text.replace(UNKNOWN, "${RANDOM}"))
        caller, self.script = self.script, script
        if root.has_error:
            self.report_unknown("has syntax that labkit cannot parse")
        status = self._catch("return", partial(self._follow, root))
        self.script = caller
        return status

    def follow_shell(self, text: str, script: str, arguments: Sequence[str], options: Sequence[str]) -> Status:
        """Follow shell code in a new shell. `arguments` begins with $0."""

        def start() -> Status:
            self.variables = {name: self.variables[name] for name in self.variables.keys() & self.exported}
            self.variables["0"], self._is_tested = arguments[0], False
            self._set_options([*options, "--", *arguments[1:]])
            return self.follow_text(text, script)

        return self._fork(start)

    def _fork(self, step: _Step) -> Status:
        """Follow a step in a subshell."""
        variables, saved = dict(self.variables), (dict(self._functions), self._is_tested)
        status = self._catch("exit return break continue", step)
        if variables:
            self.variables = variables | {name: self.variables.get(name, "") for name in (STDOUT, FAILURE)}
        self._functions, self._is_tested = saved
        return status

    def _capture(self, step: _Step) -> str:
        earlier, self.variables[STDOUT] = self.variables[STDOUT], ""
        self._record_status(self._fork(step))
        output, self.variables[STDOUT] = self.variables[STDOUT], earlier
        return output.rstrip("\n")

    def _merge(self, outcomes: Sequence[tuple[Status, dict[str, str]]]) -> Status:
        states = [state for _, state in outcomes if state]
        self.variables = dict(states[0]) if states else {}
        for state in states[1:]:
            self.variables |= {name: UNKNOWN for name, value in state.items() ^ states[0].items() if value}
        statuses = {status for status, state in outcomes if state}
        return statuses.pop() if len(statuses) == 1 else None

    def _branch(self, condition: Status, if_true: _Step, if_false: _Step) -> Status:
        if condition is not None:
            return if_true() if condition else if_false()
        before = dict(self.variables)
        first = if_true(), self.variables
        self.variables = before
        return self._merge([first, (if_false(), self.variables)])

    def _jump(self, keyword: str, status: Status = True) -> Status:
        self._jumps.append((keyword, status, self.variables))
        self.variables = {}
        return status

    def _catch(self, keywords: str, step: _Step) -> Status:
        """Follow a step, and resume the branches that have left it by one of the `keywords`."""
        outer, self._jumps = self._jumps, []
        outcomes = [(step(), self.variables), *(jump[1:] for jump in self._jumps if jump[0] in keywords)]
        self._jumps = outer + [jump for jump in self._jumps if jump[0] not in keywords]
        return self._merge(outcomes)

    def _record_status(self, status: Status) -> Status:
        if self.variables:
            self.variables["?"] = {True: "0", False: "1", None: UNKNOWN}[status]
        return status

    def _follow_all(self, nodes: Sequence[Node], redirects: Sequence[Node] = (), *, is_tested: bool = False) -> Status:
        status: Status = True
        was_tested, self._is_tested = self._is_tested, self._is_tested or is_tested
        for node in nodes:
            if node.next_sibling and node.next_sibling.type == "&":
                self._fork(partial(self._follow, node))
                status = self._record_status(True)
            elif node.is_named and node.type != "comment":
                status = self._record_status(self._follow(node, redirects))
        self._is_tested = was_tested
        return status

    def _follow(self, node: Node, redirects: Sequence[Node] = ()) -> Status:
        self._steps += 1
        if self._steps > _MAX_STEPS:
            raise RecursionError
        if not self.variables:
            return None
        parts, field = [part for part in node.named_children if part.type != "comment"], node.children_by_field_name
        # The grammar attaches the redirections of the last command to its whole list or pipeline.
        match node.type:
            case "redirected_statement" if field("body"):
                step = partial(self._follow_all, parts[:1], [*parts[1:], *redirects])
                return self._follow_operator(step, parts[-1]) if parts[-1].type == "heredoc_redirect" else step()
            case "list":
                return self._follow_operator(partial(self._follow_all, parts[:1]), node, redirects)
            case "pipeline":
                return self._follow_pipeline([partial(self._follow, part) for part in parts[:-1]], parts[-1], redirects)
            case "negated_command":
                return negate(self._follow_all(parts, redirects, is_tested=True))
            case "command" | "declaration_command" | "unset_command" | "redirected_statement" | "file_redirect":
                return self._follow_command([node] if node.type == "file_redirect" else [*node.children, *redirects])
        if redirects:
            self._follow_command(redirects)
        return self._follow_compound(node, parts)

    def _follow_compound(self, node: Node, parts: Sequence[Node]) -> Status:
        field = node.children_by_field_name
        match node.type:
            case "variable_assignment":
                self._assign(self._expand_whole(node))
                return None if b"$(" in (node.text or b"") or b"`" in (node.text or b"") else True
            case "function_definition":
                self._functions[_text(parts[0])] = field("body")[0], self.script
                if _text(parts[0]) in self._traps:
                    self._fork(partial(self._call_function, _text(parts[0]), []))
                return True
            case _ if node.children and node.children[0].type == "((":
                self._expand(node)
                return None
            case "test_command":
                operands = list(_flatten_test(node))[1:-1]
                is_split = node.children[0].type == "["
                words = self._expand_words(operands) if is_split else list(map(self._expand_whole, operands))
                return shell_values.evaluate_test(words, self.test_file)
            case "if_statement":
                return self._follow_if([node, *(part for part in parts if part.type.endswith("_clause"))])
            case "case_statement":
                return self._follow_case(self._expand_whole(parts[0]), parts[1:])
            case "while_statement" | "for_statement" | "c_style_for_statement":
                self._catch("break", partial(self._follow_loop, node))
                return None
            case "subshell":
                return self._fork(partial(self._follow_all, parts))
        return self._follow_all(parts)

    def _follow_operator(self, left: Callable[..., Status], node: Node, redirects: Sequence[Node] = ()) -> Status:
        """Follow `left`, and the `&&`, `||` or `|` in `node`, which is a list or a here-document."""
        children = [child for child in node.children if child.type != "comment"]
        for index, child in enumerate(children):
            if child.type in ("&&", "||"):
                status, right = left(is_tested=True), partial(self._follow, children[index + 1], redirects)
                if child.type == "&&":
                    return self._branch(status, right, lambda: False)
                return self._branch(status, lambda: True, right)
            if child.type == "pipeline" and node.type != "list":
                return self._follow_pipeline([left], child, ())
        return left()

    def _follow_pipeline(self, steps: Sequence[_Step], last: Node, redirects: Sequence[Node]) -> Status:
        earlier = self.variables[STDIN]
        for step in steps:
            self.variables[STDIN] = self._capture(step)
        may_fail = self.variables.get("-o pipefail") and self.variables.get("?") != "0"
        status = self._fork(partial(self._follow, last, redirects))
        self.variables[STDIN] = earlier
        return None if status and may_fail else status

    def _follow_if(self, clauses: Sequence[Node]) -> Status:
        if not clauses:
            return True
        nodes = [child for child in clauses[0].children if not child.type.endswith("_clause")]
        then = next((index for index, child in enumerate(nodes) if child.type == "then"), 0)
        status = self._follow_all(nodes[:then], is_tested=True)
        return self._branch(status, partial(self._follow_all, nodes[then:]), partial(self._follow_if, clauses[1:]))

    def _follow_case(self, value: str, items: Sequence[Node]) -> Status:
        if not items:
            return True
        patterns = items[0].children_by_field_name("value")
        body = partial(self._follow_all, items[0].named_children[len(patterns) :])
        matches = shell_values.match_patterns(value, list(map(self._expand_whole, patterns)))
        if items[0].child_by_field_name("fallthrough"):
            self._branch(None, body, lambda: True)
            return self._follow_case(UNKNOWN, items[1:])
        return self._branch(matches, body, partial(self._follow_case, value, items[1:]))

    def _follow_loop(self, node: Node) -> Status:
        field, keyword = node.children_by_field_name, node.children[0].type
        body = partial(self._catch, "continue", partial(self._follow_all, field("body")))
        for counter in field("initializer"):
            self._forget_variables(counter)
        for name in map(_text, field("variable")):
            values = self._expand_words(field("value")) if field("value") else split_fields(self.variables["@"])
            for value in values:
                if self.variables:
                    self.variables[name] = value
                    self._branch(None if UNKNOWN in value or "*" in value else True, body, lambda: True)
            if UNKNOWN not in values:
                return None
        for iteration in range(_MAX_STEPS):
            before = dict(self.variables)
            status = self._follow_all(field("condition"), is_tested=True) if node.type == "while_statement" else None
            self._branch(negate(status) if keyword == "until" else status, body, partial(self._jump, "break"))
            if self.variables and iteration > _EXACT_ITERATIONS:
                self._merge([(None, before), (None, self.variables)])
            if self.variables in ({}, before):
                break
        # Go on even after a loop that seems endless: it may wait for a file from another container.
        self.variables.pop(FAILURE, None)
        return None

    def _follow_command(self, nodes: Sequence[Node]) -> Status:
        words: list[str] = []
        temporary: dict[str, str] = {}
        nodes = [each for node in nodes for each in (node, *node.children_by_field_name("redirect"))]
        for node in nodes:
            if node.type == "variable_assignment" and words:
                words.append(self._expand_whole(node))
            elif node.type == "variable_assignment":
                name, _, temporary[name] = self._expand_whole(node).partition("=")
            elif node.type == "file_redirect":
                targets = self._expand_words(node.children_by_field_name("destination"))
                words += targets[1:]
                if any(">" in child.type for child in node.children):
                    self.follow_program([">", *targets[:1]])
                else:
                    temporary[STDIN] = UNKNOWN
                if node.children[0].type.startswith((">", "&>")):
                    temporary[STDOUT] = UNKNOWN
            elif node.type.endswith("_redirect"):
                temporary[STDIN] = self._expand_whole(node)
            elif node.type != "comment":
                words += self._expand_words([node])
        earlier = {name: self.variables.get(name, "") for name in temporary}
        self.variables |= temporary
        self.exported |= temporary.keys()
        status = self._call(words) if words else True
        if self.variables:
            self.variables |= earlier
        if status is False and self.variables.get("-e") and not self._is_tested:
            self.variables.pop(FAILURE, None)
        return status

    def _call_function(self, name: str, arguments: Sequence[str]) -> Status:
        caller = self.script, self._shadowed
        (body, self.script), self._shadowed = self._functions[name], {"@": self.variables["@"]}
        self.variables["@"] = join_fields(arguments)
        status = self._catch("return", partial(self._follow, body))
        if self.variables:
            self.variables |= self._shadowed
        self.script, self._shadowed = caller
        return status

    def _call(self, words: Sequence[str]) -> Status:
        name, *arguments = words
        match name:
            case _ if name in self._functions:
                return self._call_function(name, arguments)
            case "exit" | "return" | "break" | "continue":
                code = arguments[0] if arguments else self.variables.get("?", UNKNOWN)
                return self._jump(name, {"0": True, "1": False}.get(code))  # $? can hold no other code
            case "exec" if arguments:
                return self._jump("exit", self.follow_program(words))
            case "eval":
                return self.follow_text(" ".join(arguments), self.script)
            case "trap" if arguments:
                self._traps.add(arguments[0])  # The function may be defined later.
                self._fork(partial(self.follow_text, arguments[0], self.script))
            case "cd" | "pushd" | "popd":
                self.variables["PWD"] = self.resolve(arguments[-1] if arguments and arguments != ["-"] else UNKNOWN)
                return None
            case "set":
                self._set_options(arguments)
            case "shift":
                count, fields = "".join(arguments) or "1", split_fields(self.variables["@"])
                is_known = count.isdecimal() and fields != [UNKNOWN]
                self.variables["@"] = join_fields(fields[int(count) :]) if is_known else UNKNOWN
            case "export" | "local" | "declare" | "readonly" | "typeset" | "unset":
                for argument in arguments:
                    self._declare(name, argument)
            case "read" | "getopts" | "mapfile" | "let" | "printf" if name != "printf" or "-v" in arguments:
                self.variables |= dict.fromkeys(re.findall(r"[A-Za-z_]\w*", " ".join(arguments)), UNKNOWN)
                return None
            case _:
                return self.follow_program(words)
        return True

    def _set_options(self, words: Sequence[str]) -> None:
        for index, word in enumerate(words):
            if index and words[index - 1].endswith("o"):
                name = {"errexit": "-e", "allexport": "-a"}.get(word, f"-o {word}")
                self.variables[name] = "on" if words[index - 1][0] == "-" else ""
            elif word == "--" or not word.startswith(("-", "+")):
                self.variables["@"] = join_fields(words[index + 1 :] if word == "--" else words[index:])
                return
            elif not word.startswith("--"):
                self.variables |= {f"-{letter}": "on" if word[0] == "-" else "" for letter in word[1:]}

    def _declare(self, builtin: str, argument: str) -> None:
        name = argument.partition("=")[0]
        if builtin == "local":
            self._shadowed.setdefault(name, self.variables.get(name, ""))
        elif builtin in ("export", "declare"):
            self.exported.add(name)
        if UNKNOWN in name:
            self.variables[_UNSET] = UNKNOWN
        elif builtin == "unset" and name.isidentifier() and name != "PWD":
            self.variables.pop(name, None)
        elif "=" in argument or builtin == "local":
            self._assign(argument)

    def _assign(self, assignment: str) -> None:
        target, _, value = assignment.partition("=")
        name = target.removesuffix("+")
        self.variables[name] = value if name == target else self.variables.get(name, "") + value
        if self.variables.get("-a"):
            self.exported.add(name)

    def _look_up(self, name: str) -> str | None:
        arguments = split_fields(self.variables["@"])
        if name == "#" or (name.isdecimal() and int(name)):
            if arguments == [UNKNOWN]:
                return UNKNOWN
            return str(len(arguments)) if name == "#" else dict(enumerate(arguments, 1)).get(int(name))
        if name.startswith("BASH_SOURCE"):
            return self.script
        if name == "*":
            return " ".join(arguments)
        name = name.removesuffix("[@]")
        return UNKNOWN if "[" in name else self.variables.get(name, self.variables.get(_UNSET))

    def _expand_words(self, nodes: Sequence[Node]) -> list[str]:
        return [word for node in nodes for word in split_fields(self._expand(node, is_split=True))]

    def _expand_whole(self, node: Node) -> str:
        return self._expand(node).replace(QUOTED, "")

    def _expand(self, node: Node, *, is_split: bool = False) -> str:
        text, parts = _text(node), node.named_children
        match node.type:
            case "simple_expansion" | "expansion":
                value = self._expand_parameter(node)
            case "command_substitution" | "process_substitution":
                value = self._capture(partial(self._follow_all, parts))
                value = UNKNOWN if "<" in text.strip()[:3] else value
            case "concatenation" | "command_name" | "variable_assignment":
                return "".join(self._expand(child, is_split=is_split) for child in node.children)
            case "array":
                return SEPARATOR + join_fields(self._expand_words(parts))
            case "raw_string" | "ansi_c_string":
                return QUOTED + text.removeprefix("$")[1:-1]
            case "string":
                return ("" if text.endswith(('$@"', '@}"', '[@]}"')) else QUOTED) + self._interpolate(node).strip()[
                    1:-1
                ]
            case "word" if text.startswith("~"):  # `su` and `gosu` change the home directory
                return UNKNOWN + "".join(text.partition("/")[1:])
            case "herestring_redirect":
                return self._expand(parts[-1])
            case "heredoc_redirect":
                expand = self._interpolate if set(_text(parts[0])).isdisjoint("'\"\\") else _text
                return "".join(expand(part) for part in parts if part.type == "heredoc_body")
            case _ if parts:  # such as arithmetic, which may assign
                self._forget_variables(node)
                return UNKNOWN
            case _:
                return re.sub(r"\\\n|\\(.)", r"\1", text.lstrip())
        separators = re.escape("".join(set(self.variables.get("IFS", "")) & set(",:;|=")))
        return re.sub(rf"[\s{separators}]", SEPARATOR, value) if is_split else value

    def _expand_parameter(self, node: Node) -> str:
        if not node.named_children or node.children[1] != node.named_children[0]:  # such as ${#name}
            return UNKNOWN
        name, modifier = _text(node.children[1]), "".join(map(_text, node.children_by_field_name("operator")))
        operands = list(map(self._expand_whole, node.named_children[1:]))
        value = shell_values.expand_parameter(self._look_up(name), modifier, operands)
        if modifier.endswith("="):
            self.variables[name] = value
        return value

    def _interpolate(self, node: Node) -> str:
        """Expand a string or here-document. Its child nodes omit line breaks, and may include leading spaces."""
        result, position, source = "", 0, node.text or b""
        for child in node.named_children:
            if not child.type.endswith("_content"):
                end = child.end_byte - node.start_byte
                result += _unescape(source[position : end - len((child.text or b"").lstrip())]) + self._expand(child)
                position = end
        return result + _unescape(source[position:])

    def _forget_variables(self, node: Node) -> None:
        if node.type in ("variable_name", "word"):
            self.variables[_text(node)] = UNKNOWN
        elif node.type not in ("expansion", "command_substitution"):
            for child in node.children:
                self._forget_variables(child)


def _parse(text: str) -> Node:
    """Parse shell code, and work around two faults for which the grammar reports no error."""
    # It splits the word $A/$B/c in two, unless the names are in braces.
    source = re.sub(r"(?<![\\$])\$([A-Za-z_]\w*|\d)", r"${\1}", text.replace("\r", "")).encode(errors="replace") + b"\n"
    root = Parser(_BASH).parse(source).root_node
    # It may take the next line for more arguments, for example after a pipeline of three commands.
    for _ in range(text.count("\n")):
        if not (end := min(_find_missed_line_ends(root, source), default=0)):
            break
        source = source[:end] + b";" + source[end:]
        root = Parser(_BASH).parse(source).root_node
    return root


def _find_missed_line_ends(node: Node, source: bytes) -> Iterator[int]:
    children = [child for child in node.children if child.type != "comment"]
    if node.type in ("command", "declaration_command", "unset_command", "file_redirect", "redirected_statement"):
        for left, right in pairwise(children):
            if b"\n" in source[left.end_byte : right.start_byte + 1].replace(b"\\\n", b""):
                yield left.end_byte
    for child in children:
        yield from _find_missed_line_ends(child, source)


def _text(node: Node) -> str:
    return (node.text or b"").decode(errors="replace")


def _unescape(text: bytes) -> str:
    return re.sub(r'\\\n|\\([$`"\\])', r"\1", text.decode(errors="replace"))


def _flatten_test(node: Node) -> Iterator[Node]:
    """Yield the words of a test, because the grammar gives `!`, `-a` and `-o` the wrong precedence."""
    for child in node.children:
        if child.type.endswith("_expression") or child.type in ("redirected_statement", "command", "negated_command"):
            yield from _flatten_test(child)
        else:
            yield child
