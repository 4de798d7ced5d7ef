"""Reduction of a notebook to its headings, the student's text and the results, one cell at a time."""

import itertools
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from labkit._internal.notice_records import remove_notices
from labkit.analysis.report.markdown_text import escape_markdown
from labkit.labs.hand_in import outputs, worksheet
from labkit.labs.hand_in.bundles import BundleConverter
from labkit.labs.hand_in.execution import HAND_IN_CALL, find_incomplete_cells
from labkit.labs.hand_in.jupyter_markdown import PARSER
from labkit.labs.hand_in.masking import SecretMasker
from labkit.labs.hand_in.outdated import describe_outdated_cells
from labkit.labs.hand_in.pictures import PictureCollector
from labkit.labs.hand_in.repeated_warnings import remove_repeated_warnings

_OUT_OF_DATE = "out of date"


class HandInPreprocessor:
    """Converts cells to Markdown, and collects their `pictures` and the `warnings` for the terminal.

    `defects` maps "incomplete" and "out of date", where they apply to the notebook, to their masked explanations.
    `finding` is the masked Markdown of the cells tagged `summary`.
    """

    def __init__(self, masker: SecretMasker, notebook_folder: Path, output: Path, *, with_code: bool) -> None:
        self._masker, self._with_code = masker, with_code
        self.pictures = PictureCollector(notebook_folder, output, self._warn)
        renders_mermaid = output.suffix.lower() == ".md"  # GitHub renders the diagrams, with JavaScript.
        self._converter = BundleConverter(masker, self.pictures, self._warn, renders_mermaid=renders_mermaid)
        self.warnings: set[tuple[int, str]] = set()
        self.defects: dict[str, str] = {}
        self.finding = ""
        self._problems: dict[int, str] = {}

    def convert(self, cells: list[Any]) -> str:
        incomplete = find_incomplete_cells(cells)
        notes = {"incomplete": incomplete.summarize(), _OUT_OF_DATE: describe_outdated_cells(cells)}
        self.defects = {defect: self._masker.mask_text(note) for defect, note in notes.items() if note}
        self._masker.masked.clear()  # what was masked so far is in no cell of this notebook
        worksheet.remove_hints(cells)
        worksheet.extract_answers(cells)
        remove_repeated_warnings(cells)
        self._problems = incomplete.describe_each()
        summary = worksheet.find_summary(cells)
        blocks = self._convert_cells(cells, {*range(1, len(cells) + 1)} - summary)
        below_title = next((index for index, block in enumerate(blocks, 1) if block.startswith("# ")), 0)
        finding_blocks = self._convert_cells(cells, summary)
        self.finding = "\n\n".join(finding_blocks)
        blocks[below_title:below_title] = finding_blocks
        for defect, note in reversed(self.defects.items()):
            blocks.insert(below_title, f"**This report is {defect}.** {escape_markdown(note)}")
        # The comment keeps a block from continuing the list of the previous block.
        return "\n".join(re.sub(r"^(?=\s|\d+[.)]\s)", "<!-- -->\n\n", block) + "\n" for block in blocks)

    def list_messages(self) -> list[str]:
        """List the lines for the terminal. Call this before the masker is used for another notebook."""
        masked = {(cell, f"masked {', '.join(sorted(names))}") for cell, names in self._masker.masked.items()}
        messages = [f"cell {cell}: {warning}" for cell, warning in sorted(self.warnings | masked)]
        if note := self.defects.get(_OUT_OF_DATE):
            messages.append(f"{_OUT_OF_DATE}: {note}")
        return messages

    def _convert_cells(self, cells: list[Any], numbers: set[int]) -> list[str]:
        """Convert the cells with these numbers, last first, because a heading is kept only if content follows it."""
        blocks: list[str] = []
        for number in sorted(numbers, reverse=True):
            self._masker.cell, cell = number, cells[number - 1]
            if worksheet.is_question(cell):
                is_kept = self._check_answer(cell, cells[number:])
            else:
                is_kept = not worksheet.read_tags(cell) & worksheet.OMITTED_TAGS
            if is_kept:
                blocks[:0] = filter(str.strip, self._convert_cell(cell))
            elif cell.cell_type == "markdown":
                self._prepend_headings(cell.source, blocks)
            if problem := self._problems.get(number):
                self._warn(problem)
                if is_kept:
                    blocks.insert(0, f"*Cell {number} {escape_markdown(self._masker.mask_text(problem))}.*")
        return blocks

    def _prepend_headings(self, source: str, blocks: list[str]) -> None:
        """Keep the headings of an omitted cell whose sections have content in `blocks`."""
        for token, content in reversed([*itertools.pairwise(PARSER.parse(source))]):
            if token.type == "heading_open" and blocks and not re.match(rf"#{{1,{token.tag[1]}}} ", blocks[0]):
                blocks.insert(0, self._converter.convert_markdown(f"{'#' * int(token.tag[1])} {content.content}", {}))

    def _warn(self, text: str) -> None:
        self.warnings.add((self._masker.cell, self._masker.mask_text(text)))

    def _check_answer(self, question: Any, following: list[Any]) -> bool:
        """Return whether to keep a question, and warn if it is unanswered."""
        if worksheet.starts_with_answer(following):
            return True
        if (original := question.metadata.get("labkit", {}).get("question")) is None:
            self._warn("kept a question that may be unanswered: no Markdown cell of yours follows it")
        elif original.split() == question.source.split():
            first_line = self._masker.mask_text(original).lstrip("# \n").partition("\n")[0]
            self._warn(f"left out the unanswered question: {textwrap.shorten(first_line, 70, placeholder=' …')}")
            return False
        return True

    def _convert_cell(self, cell: Any) -> Iterator[str]:
        has_content = HAND_IN_CALL.sub("", cell.source).strip() or re.search("&&|;", cell.source)
        if cell.cell_type == "markdown":
            yield self._converter.convert_markdown(cell.source, cell.get("attachments", {}))
        elif cell.cell_type == "raw":
            yield self._converter.convert_text(cell.source)
        elif self._with_code and has_content:
            yield outputs.format_code_block(self._masker.mask_code(cell.source.rstrip()), "python")
        for stream, group in itertools.groupby(remove_notices(cell.get("outputs", [])), lambda out: out.get("name")):
            if not stream:
                yield from map(self._converter.convert_output, group)
            elif not HAND_IN_CALL.search(cell.source):
                yield self._converter.convert_text("".join(output["text"] for output in group))
            elif has_content:
                self._warn("left out the printed text; move `labkit hand-in` to a cell of its own")
