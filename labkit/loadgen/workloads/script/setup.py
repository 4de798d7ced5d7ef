"""A file that makes tables: plain SQL as psql takes it and pg_dump writes it, with none of a script's language."""

from __future__ import annotations

import dataclasses
import re
from typing import Final

from labkit.loadgen.workloads.script.commands import Script
from labkit.loadgen.workloads.script.expressions import Wrong
from labkit.loadgen.workloads.script.statements import Draft, SqlReader

_WITHOUT_EFFECT: Final = re.compile(r"\\(?:restrict|unrestrict|echo|timing|set\s+ON_ERROR_STOP)\b")
_FROM_STDIN: Final = re.compile(r"\bfrom\s+stdin\b", re.IGNORECASE)
_END_OF_ROWS: Final = re.compile(r"^\\\.$|\Z", re.MULTILINE)


def read_statements(text: str, name: str) -> Script:
    """Raises BadInput with every problem, each with file, line and column."""
    return Script(name, _SetupReader(text, ()).read(name))


class _SetupReader(SqlReader):
    def _use(self, name: str, at: int) -> None:
        self._problems.append((at, f":{name} is a variable, and only scripts have variables; write its value"))

    def _command(self, at: int) -> int:
        end = self._end_of_line(at)
        if not _WITHOUT_EFFECT.match(self._text, at):
            command = self._text[at:end].split()[0]
            why = f"{command} is not SQL; remove it, or run the file with psql and leave `setup` out"
            raise Wrong(at, why + (", or write COPY … FROM stdin with its rows" if command == "\\copy" else ""))
        return end + 1

    def _end(self, draft: Draft, at: int) -> int:
        """The rows of COPY are the lines after it, up to one with `\\.`."""
        step = draft.statement(self._place)
        if step and step.copies and _FROM_STDIN.search(step.sql):
            begin = self._end_of_line(at) + 1
            end = _END_OF_ROWS.search(self._text, begin)
            assert end is not None
            step, at = dataclasses.replace(step, rows=self._text[begin : end.start()]), end.end()
        self._steps += [step] if step else []
        return at
