"""Which commands of a shell script may run. The script is interpreted abstractly; nothing is executed.

The model:

- To *follow* code is to walk its syntax tree (`shell_syntax`) in the order of execution, and update the variables.
- A value is a string in which UNKNOWN stands for any text. A status is True, False, or None if it is unknown
  (`shell_values`, `shell_words`).
- If a condition is unknown, both branches are followed, and the variables in which they differ become unknown.
  `exit`, `return`, `break` and `continue` suspend a branch until the end of the construct that they leave
  (`shell_state`).
- A loop is followed until its variables stop changing.
- Each kind of statement and each builtin has a handler in the tables of `ScriptReader`. All other commands go to the
  subclass (`start_programs`).

The limits:

- Arithmetic, single array elements, regular expressions, exit codes above 1 and most `${name…}` modifiers are unknown.
- Conditions are not remembered: two tests of one unknown value are independent.
- Traps and background jobs are followed where they are declared. `break 2` leaves only one loop.
- The code after an endless loop, or after a failure under `set -e`, is still followed, so that no hazard is missed.
  With `honours_errexit`, a certain failure under `set -e` ends the branch instead.
- Syntax errors and scripts that take too many steps cannot be judged.

This is not meant to grow into a complete Bash: labkit declines a restart that it cannot judge.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from tree_sitter import Node

from labkit.clusters.providers.compose.shell_state import (
    ARGUMENTS,
    FAILURE,
    LAST_STATUS,
    STDIN,
    STDOUT,
    UNASSIGNED,
    Outcome,
    ShellState,
    Step,
)
from labkit.clusters.providers.compose.shell_syntax import (
    flatten_test,
    get_text,
    list_children,
    list_parts,
    parse_script,
)
from labkit.clusters.providers.compose.shell_values import (
    UNKNOWN,
    Status,
    evaluate_test,
    join_fields,
    match_patterns,
    negate,
    split_fields,
)
from labkit.clusters.providers.compose.shell_words import WordExpander

_MAX_STEPS = 30_000
_EXACT_ITERATIONS = 12  # After these, the variables that a loop still changes become unknown.
_JUMPS = ("exit", "return", "break", "continue")
_DECLARATIONS = ("export", "local", "declare", "readonly", "typeset", "unset")
_ERREXIT_STATEMENTS = ("command", "test_command", "subshell")  # unlike `! command` or `left && right`
_VARIABLE_NAME = re.compile(r"[A-Za-z_]\w*")


class ScriptReader(ShellState, ABC):
    """The shell's statements and builtins. A subclass supplies the files and the programs."""

    def __init__(self, environment: Mapping[str, str], *, honours_errexit: bool = False) -> None:
        super().__init__(environment)
        self._honours_errexit = honours_errexit
        self._words = WordExpander(self, self._substitute_commands)
        self._functions: dict[str, tuple[Node, str]] = {}  # each body with the script that defines it
        self._traps: set[str] = set()
        self._shadowed: dict[str, str] = {}  # the caller's values of the current function's local variables
        self._is_condition = False  # `set -e` does not apply inside a condition
        self._steps = 0

        # These handlers receive the node and its redirections. The grammar attaches the redirections of a list's or
        # pipeline's last command to the whole, so the handlers pass them down.
        self._command_handlers: Mapping[str, Callable[[Node, Sequence[Node]], Status]] = {
            "command": self._follow_command,
            "declaration_command": self._follow_command,
            "unset_command": self._follow_command,
            "file_redirect": self._follow_bare_redirect,
            "redirected_statement": self._follow_redirected,
            "list": self._follow_list,
            "pipeline": self._follow_pipeline,
            "negated_command": self._follow_negation,
        }
        # A node that is in neither table is a group of statements, such as `{ …; }`.
        self._statement_handlers: Mapping[str, Callable[[Node], Status]] = {
            "variable_assignment": self._follow_assignment,
            "function_definition": self._define_function,
            "test_command": self._follow_brackets,
            "if_statement": self._follow_if,
            "case_statement": self._follow_case,
            "while_statement": self._follow_loop,
            "for_statement": self._follow_loop,
            "c_style_for_statement": self._follow_loop,
            "subshell": self._follow_subshell,
        }
        # These handlers receive the expanded arguments.
        self._builtin_handlers: Mapping[str, Callable[[list[str]], Status]] = {
            **{keyword: partial(self._follow_jump, keyword) for keyword in _JUMPS},
            **{builtin: partial(self._follow_declaration, builtin) for builtin in _DECLARATIONS},
            **dict.fromkeys(("cd", "pushd", "popd"), self._follow_cd),
            **dict.fromkeys(("read", "getopts", "mapfile", "let"), self._forget_named_variables),
            "eval": self._follow_eval,
            "exec": self._follow_exec,
            "printf": self._follow_printf,
            "set": self._follow_set,
            "shift": self._follow_shift,
            "trap": self._follow_trap,
        }

    @abstractmethod
    def follow_program(self, words: Sequence[str]) -> Status:
        """Follow a command that is neither a function nor a builtin of this class. A redirection is `[">", path]`."""

    @abstractmethod
    def test_file(self, option: str, path: str) -> Status:
        """Evaluate a file test such as `-s path`."""

    @abstractmethod
    def report_unknown(self, reason: str) -> None:
        """Record that a part of the current script cannot be judged."""

    # Shells and subshells

    def follow_text(self, text: str, script: str) -> Status:
        """Follow shell code in the current shell. Raises RecursionError if that takes too many steps."""
        if UNKNOWN in text:
            self.variables[UNASSIGNED] = UNKNOWN
        root = parse_script(text.replace(UNKNOWN, "${RANDOM}"))  # valid syntax that expands to UNKNOWN again
        caller, self.script = self.script, script
        if root.has_error:
            self.report_unknown("has syntax that labkit cannot parse")
        status = self.catch_jumps(["return"], partial(self._follow, root))
        self.script = caller
        return status

    def follow_shell(self, text: str, script: str, arguments: Sequence[str], options: Sequence[str]) -> Status:
        """Follow shell code in a new shell, which inherits only exported variables. `arguments` begins with $0."""

        def start_shell() -> Status:
            self.variables = {name: value for name, value in self.variables.items() if name in self.exported}
            self.variables["0"] = arguments[0]
            self._is_condition = False
            self.set_options([*options, "--", *arguments[1:]])
            return self.follow_text(text, script)

        return self._fork(start_shell)

    def _fork(self, step: Step) -> Status:
        """Follow a step in a subshell. Only its status, its output and FAILURE reach the parent."""
        variables, functions, was_condition = dict(self.variables), dict(self._functions), self._is_condition
        status = self.catch_jumps(_JUMPS, step)
        if variables:
            self.variables = variables | {name: self.variables.get(name, "") for name in (STDOUT, FAILURE)}
        self._functions, self._is_condition = functions, was_condition
        return status

    def _capture_output(self, step: Step) -> str:
        """Follow a step in a subshell, and return what it prints."""
        outer_output = self.variables[STDOUT]
        self.variables[STDOUT] = ""
        self.record_status(self._fork(step))
        output = self.variables[STDOUT]
        self.variables[STDOUT] = outer_output
        return output.rstrip("\n")

    def _substitute_commands(self, statements: Sequence[Node]) -> str:
        """Return the output of the statements inside `$(…)`."""
        # Bash turns `set -e` off in a substitution, so a failure there is no certain exit.
        follow = self._follow_condition if self._honours_errexit else self._follow_all
        return self._capture_output(partial(follow, statements))

    # Statements

    def _follow(self, node: Node, redirects: Sequence[Node] = ()) -> Status:
        """Follow one statement, if it is reachable."""
        self._steps += 1
        if self._steps > _MAX_STEPS:
            raise RecursionError
        if not self.is_reachable:
            return None
        status = self._dispatch(node, redirects)
        if status is False and self._exits_on_failure(node):
            return self.jump("exit", status)
        return status

    def _exits_on_failure(self, node: Node) -> bool:
        """Return whether `set -e` certainly ends the current branch if this statement fails."""
        is_enabled = self._honours_errexit and self.variables.get("-e") == "on"
        return is_enabled and node.type in _ERREXIT_STATEMENTS and not self._is_condition

    def _dispatch(self, node: Node, redirects: Sequence[Node]) -> Status:
        """Call the handler for a statement's type."""
        if handler := self._command_handlers.get(node.type):
            return handler(node, redirects)
        if redirects:  # Only the files that they create matter.
            self._expand_and_call(redirects)
        if node.children and node.children[0].type == "((":  # Arithmetic has no node type of its own.
            self._words.forget_variables(node)
            return None
        return self._statement_handlers.get(node.type, self._follow_group)(node)

    def _follow_all(self, nodes: Sequence[Node], redirects: Sequence[Node] = ()) -> Status:
        """Follow statements in order, and return the status of the last."""
        status: Status = True
        for node in nodes:
            if node.next_sibling and node.next_sibling.type == "&":
                self._fork(partial(self._follow, node))
                status = self.record_status(True)
            elif node.is_named and node.type != "comment":
                status = self.record_status(self._follow(node, redirects))
        return status

    def _follow_condition(self, nodes: Sequence[Node], redirects: Sequence[Node] = ()) -> Status:
        """Follow statements to which `set -e` does not apply."""
        was_condition, self._is_condition = self._is_condition, True
        status = self._follow_all(nodes, redirects)
        self._is_condition = was_condition
        return status

    def _follow_group(self, node: Node) -> Status:
        return self._follow_all(list_parts(node))

    def _follow_subshell(self, node: Node) -> Status:
        return self._fork(partial(self._follow_group, node))

    def _follow_negation(self, node: Node, redirects: Sequence[Node]) -> Status:
        return negate(self._follow_condition(list_parts(node), redirects))

    def _follow_assignment(self, node: Node) -> Status:
        self.assign(self._words.expand_unsplit(node))
        text = get_text(node)
        runs_command = "$(" in text or "`" in text
        return None if runs_command else True

    def _define_function(self, node: Node) -> Status:
        """Store a function. Follow it at once if an earlier `trap` names it."""
        name = get_text(list_parts(node)[0])
        self._functions[name] = node.children_by_field_name("body")[0], self.script
        if name in self._traps:
            self._fork(partial(self._call_function, name, []))
        return True

    def _follow_brackets(self, node: Node) -> Status:
        """Evaluate `[ … ]`, or `[[ … ]]`, which does not split its words."""
        operands = list(flatten_test(node))[1:-1]
        if node.children[0].type == "[":
            words = self._words.expand_words(operands)
        else:
            words = [self._words.expand_unsplit(operand) for operand in operands]
        return evaluate_test(words, self.test_file)

    def _follow_redirected(self, node: Node, redirects: Sequence[Node]) -> Status:
        """Follow a statement with its own redirections, and the `redirects` of the statement around it."""
        if not node.children_by_field_name("body"):
            return self._follow_command(node, redirects)
        parts = list_parts(node)
        body, redirects = parts[:1], [*parts[1:], *redirects]
        if parts[-1].type == "heredoc_redirect":
            # In `cat <<END && next` and `cat <<END | next`, the grammar puts `next` inside the here-document's node.
            children = list_children(parts[-1])
            for index, child in enumerate(children):
                if child.type in ("&&", "||"):
                    status = self._follow_condition(body, redirects)
                    return self._short_circuit(status, child.type, partial(self._follow, children[index + 1]))
                if child.type == "pipeline":
                    return self._pipe([partial(self._follow_all, body, redirects)], partial(self._follow, child))
        return self._follow_all(body, redirects)

    def _follow_list(self, node: Node, redirects: Sequence[Node]) -> Status:
        """Follow `left && right` or `left || right`."""
        children = list_children(node)
        index = next(index for index, child in enumerate(children) if child.type in ("&&", "||"))
        operator, right = children[index], children[index + 1]
        status = self._follow_condition(list_parts(node)[:1])
        return self._short_circuit(status, operator.type, partial(self._follow, right, redirects))

    def _short_circuit(self, left_status: Status, operator: str, right: Step) -> Status:
        """Follow the right side of `&&` or `||`, unless the left side decides the result."""
        if operator == "&&":
            return self.branch(left_status, right, lambda: False)
        return self.branch(left_status, lambda: True, right)

    def _follow_pipeline(self, node: Node, redirects: Sequence[Node]) -> Status:
        *producers, last = list_parts(node)
        steps = [partial(self._follow, producer) for producer in producers]
        return self._pipe(steps, partial(self._follow, last, redirects))

    def _pipe(self, producers: Sequence[Step], last: Step) -> Status:
        """Follow each step in a subshell, with the output of the previous step as its input."""
        outer_input = self.variables[STDIN]
        for producer in producers:
            self.variables[STDIN] = self._capture_output(producer)
        may_fail = self.variables.get("-o pipefail") and self.variables.get(LAST_STATUS) != "0"
        status = self._fork(last)
        self.variables[STDIN] = outer_input
        return None if status and may_fail else status

    def _follow_if(self, node: Node) -> Status:
        alternatives = [part for part in list_parts(node) if part.type.endswith("_clause")]
        return self._follow_if_clauses([node, *alternatives])

    def _follow_if_clauses(self, clauses: Sequence[Node]) -> Status:
        """Follow the first `if`, `elif` or `else` clause, and the others if its condition may fail."""
        if not clauses:
            return True
        nodes = [child for child in clauses[0].children if not child.type.endswith("_clause")]
        # `else` has no `then`, so its condition is empty, and succeeds.
        body_start = next((index for index, child in enumerate(nodes) if child.type == "then"), 0)
        status = self._follow_condition(nodes[:body_start])
        body = partial(self._follow_all, nodes[body_start:])
        return self.branch(status, body, partial(self._follow_if_clauses, clauses[1:]))

    def _follow_case(self, node: Node) -> Status:
        subject, *items = list_parts(node)
        return self._follow_case_items(self._words.expand_unsplit(subject), items)

    def _follow_case_items(self, value: str, items: Sequence[Node]) -> Status:
        """Follow the first item of a `case` if its patterns may match the value, and the others if they may not."""
        if not items:
            return True
        item, *others = items
        patterns = [self._words.expand_unsplit(pattern) for pattern in item.children_by_field_name("value")]
        body = partial(self._follow_all, item.named_children[len(patterns) :])
        if item.child_by_field_name("fallthrough"):  # With `;&` or `;;&`, this item and any later one may run.
            self.branch(None, body)
            return self._follow_case_items(UNKNOWN, others)
        return self.branch(match_patterns(value, patterns), body, partial(self._follow_case_items, value, others))

    def _follow_loop(self, node: Node) -> Status:
        """Follow a `for`, `while` or `until` loop. Its status is unknown."""
        for initializer in node.children_by_field_name("initializer"):  # for ((i = 0; …))
            self._words.forget_variables(initializer)
        repeat = self._repeat_for_values if node.type == "for_statement" else self._repeat_until_stable
        self.catch_jumps(["break"], partial(repeat, node))
        return None

    def _follow_loop_body(self, loop: Node) -> Status:
        return self.catch_jumps(["continue"], partial(self._follow_all, loop.children_by_field_name("body")))

    def _repeat_for_values(self, loop: Node) -> Status:
        """Follow the body of `for name in values` once for each value."""
        name = get_text(loop.children_by_field_name("variable")[0])
        listed = loop.children_by_field_name("value")
        values = self._words.expand_words(listed) if listed else split_fields(self.variables[ARGUMENTS])
        for value in values:
            if not self.is_reachable:
                break
            self.variables[name] = value
            may_be_skipped = UNKNOWN in value or "*" in value
            self.branch(None if may_be_skipped else True, partial(self._follow_loop_body, loop))
        if UNKNOWN in values:  # It may stand for any number of values.
            self._repeat_until_stable(loop)
        return None

    def _repeat_until_stable(self, loop: Node) -> Status:
        """Follow a loop until every branch has left it, or an iteration changes no variable."""
        for iteration in range(_MAX_STEPS):
            before = dict(self.variables)
            continues = self._follow_loop_condition(loop)
            self.branch(continues, partial(self._follow_loop_body, loop), partial(self.jump, "break"))
            if not self.is_reachable:
                break
            if iteration > _EXACT_ITERATIONS:
                self.merge([Outcome(None, before), Outcome(None, self.variables)])
            if self.variables == before:
                break
        # Go on even after a loop that seems endless: it may wait for a file from another container.
        self.variables.pop(FAILURE, None)
        return None

    def _follow_loop_condition(self, loop: Node) -> Status:
        """Return whether a loop runs once more. For a `for` loop, that is unknown."""
        if loop.type != "while_statement":
            return None
        status = self._follow_condition(loop.children_by_field_name("condition"))
        return negate(status) if loop.children[0].type == "until" else status

    # Simple commands

    def _follow_command(self, node: Node, redirects: Sequence[Node]) -> Status:
        return self._expand_and_call([*node.children, *redirects])

    def _follow_bare_redirect(self, node: Node, _redirects: Sequence[Node]) -> Status:
        """Follow a redirection that has no command, as in `$(<file)`."""
        return self._expand_and_call([node])

    def _expand_and_call(self, nodes: Sequence[Node]) -> Status:
        """Follow a command such as `NAME=value program >file`, whose assignments and redirections end with it."""
        words, overrides = self._expand_command(nodes)
        outer_values = {name: self.variables.get(name, "") for name in overrides}
        self.variables |= overrides
        self.exported |= overrides.keys()
        status = self._call(words) if words else True
        if self.is_reachable:
            self.variables |= outer_values
        if status is False and self.variables.get("-e") and not self._is_condition:
            self.variables.pop(FAILURE, None)
        return status

    def _expand_command(self, nodes: Sequence[Node]) -> tuple[list[str], dict[str, str]]:
        """Return a command's words, and the variables and streams that are overridden while it runs."""
        words: list[str] = []
        overrides: dict[str, str] = {}
        # A here-document's node contains the redirections that follow it, as in `cat <<END >file`.
        nodes = [each for node in nodes for each in (node, *node.children_by_field_name("redirect"))]
        for node in nodes:
            if node.type == "variable_assignment" and words:  # export NAME=value
                words.append(self._words.expand_unsplit(node))
            elif node.type == "variable_assignment":
                name, _, value = self._words.expand_unsplit(node).partition("=")
                overrides[name] = value
            elif node.type == "file_redirect":
                # In `rm 2>/dev/null -rf path`, the grammar takes the last two words for more destinations.
                destinations = self._words.expand_words(node.children_by_field_name("destination"))
                words += destinations[1:]
                overrides |= self._open_redirect(node, destinations[:1])
            elif node.type.endswith("_redirect"):  # a here-document or here-string
                overrides[STDIN] = self._words.expand_unsplit(node)
            elif node.type != "comment":
                words += self._words.expand_words([node])
        return words, overrides

    def _open_redirect(self, redirect: Node, paths: Sequence[str]) -> dict[str, str]:
        """Follow the creation of a redirection's output file. Return the stream that becomes unknown, if any."""
        is_output = any(">" in child.type for child in redirect.children)
        if not is_output:
            return {STDIN: UNKNOWN}
        self.follow_program([">", *paths])
        is_stdout = redirect.children[0].type.startswith((">", "&>"))  # unlike 2>file
        return {STDOUT: UNKNOWN} if is_stdout else {}

    def _call(self, words: Sequence[str]) -> Status:
        """Follow a function, a builtin or a program, in the shell's order of precedence."""
        name, *arguments = words
        if name in self._functions:
            return self._call_function(name, arguments)
        if handler := self._builtin_handlers.get(name):
            return handler(arguments)
        return self.follow_program(words)

    def _call_function(self, name: str, arguments: Sequence[str]) -> Status:
        """Follow a function's body, then restore the caller's arguments and the variables that `local` has shadowed."""
        outer_script, outer_shadowed = self.script, self._shadowed
        body, self.script = self._functions[name]
        self._shadowed = {ARGUMENTS: self.variables[ARGUMENTS]}
        self.variables[ARGUMENTS] = join_fields(arguments)
        status = self.catch_jumps(["return"], partial(self._follow, body))
        if self.is_reachable:
            self.variables |= self._shadowed
        self.script, self._shadowed = outer_script, outer_shadowed
        return status

    # Builtins

    def _follow_jump(self, keyword: str, arguments: list[str]) -> Status:
        """Follow `exit`, `return`, `break` or `continue`. A code above 1 is unknown, because `$?` cannot hold it."""
        code = arguments[0] if arguments else self.variables.get(LAST_STATUS, UNKNOWN)
        return self.jump(keyword, {"0": True, "1": False}.get(code))

    def _follow_declaration(self, builtin: str, arguments: list[str]) -> Status:
        """Follow `export`, `local`, `unset` or a similar builtin. Each argument is `name` or `name=value`."""
        for argument in arguments:
            name = argument.partition("=")[0]
            if builtin == "local":
                self._shadowed.setdefault(name, self.variables.get(name, ""))
            elif builtin in ("export", "declare"):
                self.exported.add(name)
            if UNKNOWN in name:  # export $(cat .env)
                self.variables[UNASSIGNED] = UNKNOWN
            elif builtin == "unset" and name.isidentifier() and name != "PWD":  # `resolve` needs PWD.
                self.variables.pop(name, None)
            elif "=" in argument or builtin == "local":
                self.assign(argument)
        return True

    def _follow_cd(self, arguments: list[str]) -> Status:
        names_folder = arguments and arguments != ["-"]
        self.variables["PWD"] = self.resolve(arguments[-1] if names_folder else UNKNOWN)
        return None

    def _forget_named_variables(self, arguments: list[str]) -> Status:
        """Follow a builtin such as `read`, which may assign any variable that its arguments name."""
        for name in _VARIABLE_NAME.findall(" ".join(arguments)):
            self.variables[name] = UNKNOWN
        return None

    def _follow_eval(self, arguments: list[str]) -> Status:
        return self.follow_text(" ".join(arguments), self.script)

    def _follow_exec(self, arguments: list[str]) -> Status:
        """Follow `exec program`, which ends the script, or `exec >file`, which does not."""
        status = self.follow_program(["exec", *arguments])
        return self.jump("exit", status) if arguments else status

    def _follow_printf(self, arguments: list[str]) -> Status:
        if "-v" in arguments:  # `printf -v name` assigns instead of printing.
            return self._forget_named_variables(arguments)
        return self.follow_program(["printf", *arguments])

    def _follow_set(self, arguments: list[str]) -> Status:
        self.set_options(arguments)
        return True

    def _follow_shift(self, arguments: list[str]) -> Status:
        count = "".join(arguments) or "1"
        fields = split_fields(self.variables[ARGUMENTS])
        is_known = count.isdecimal() and fields != [UNKNOWN]
        self.variables[ARGUMENTS] = join_fields(fields[int(count) :]) if is_known else UNKNOWN
        return True

    def _follow_trap(self, arguments: list[str]) -> Status:
        """Follow a trap's code at once, in a subshell, because it may run at any time."""
        if not arguments:
            return self.follow_program(["trap"])
        code = arguments[0]
        self._traps.add(code)  # It may name a function that is defined later.
        self._fork(partial(self.follow_text, code, self.script))
        return True
