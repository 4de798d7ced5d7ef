"""The cells of a lab that have a role: questions, answers and the summary."""

import itertools
import re
from typing import Any

from labkit.labs.hand_in.jupyter_markdown import PARSER

OMITTED_TAGS = {"instructions", "papermill-error-cell-tag"}
# The labs' placeholders, today's and that of 0.11.0. A cell that was pasted from another copy may have either.
_LAB_PLACEHOLDERS = ("*Click here, press Enter, and write your answer.*", "*Double-click here, and write your answer.*")
_HEADING_TOKENS = {"heading_open", "inline", "heading_close", "hr"}
# The labs of 0.7.0 follow a question with these instructions: "Hint: why?\n\n## Clean up\n\nThis deletes …"
_HINT_CELL = re.compile(r"(?s)(?P<above>.*?)Hint: [^?\n]*\?(?P<below>.*?)\n## (?:Clean up|What to try next)\n")
# A question's paragraph, such as "Hint: which resource? Look at the bars."
_HINT_PARAGRAPH = re.compile(r"(?m)^Hint: .+(?:\n.+)*")


def read_tags(cell: Any) -> set[str]:
    return {*cell.metadata.get("tags", [])}


def is_question(cell: Any) -> bool:
    return cell.cell_type == "markdown" and "question" in read_tags(cell)


def remove_hints(cells: list[Any]) -> None:
    """Remove the lab's hints from each question and from its original text in the metadata, in place."""
    for cell in filter(is_question, cells):
        recorded = cell.metadata.get("labkit", {})
        for hint in _HINT_PARAGRAPH.findall(recorded.get("question") or ""):
            cell.source = _remove_hint(cell.source, hint)
            recorded["question"] = _remove_hint(recorded["question"], hint)


def _remove_hint(source: str, hint: str) -> str:
    """Remove a hint one sentence at a time, because the student may have typed between its sentences."""
    kept = ""
    for sentence in re.split(r"(?<=[.?!])\s+", hint.strip()):
        if match := re.search(r"\s+".join(map(re.escape, sentence.split())) + " *", source):
            kept, source = kept + source[: match.start()], source[match.end() :]
    return kept + source


def extract_answers(cells: list[Any]) -> None:
    """Reduce each cell that holds an answer to the student's own text, in place."""
    for cell in cells:
        recorded = cell.metadata.get("labkit", {}).get("placeholder")
        for placeholder in (recorded, *_LAB_PLACEHOLDERS) if recorded else ():
            # The student may have typed between the placeholder's asterisks.
            pattern = rf"{re.escape(placeholder)}| *{re.escape(placeholder.strip('*'))}\s*"
            cell.source = re.sub(pattern, "", cell.source)
    for previous, cell in itertools.pairwise(cells):
        if is_question(previous) and (answer := _read_answer_beside_hint(cell)):
            cell.source, cell.metadata["tags"] = answer, ["answer"]


def _read_answer_beside_hint(cell: Any) -> str:
    if "instructions" in read_tags(cell) and (hint := _HINT_CELL.match(cell.source)):
        return f"{hint['above']}\n\n{hint['below']}".strip()
    return ""


def starts_with_answer(cells: list[Any]) -> bool:
    """Return whether the cells after a question begin with an answer. Empty answer cells are skipped."""
    for index, cell in enumerate(cells):
        if "answer" not in read_tags(cell):
            is_next_section = index > 0 and cell.source.startswith("## ")
            return cell.cell_type == "markdown" and not read_tags(cell) and _has_body_text(cell) and not is_next_section
        if cell.source.strip():
            return True
    return False


def find_summary(cells: list[Any]) -> set[int]:
    """Return the numbers, from 1, of the cells tagged `summary`, and of a lone heading directly above each."""
    numbers = {number for number, cell in enumerate(cells, 1) if "summary" in read_tags(cell)}
    return numbers | {number for number, cell in enumerate(cells, 1) if number + 1 in numbers and _is_subheading(cell)}


def _is_subheading(cell: Any) -> bool:
    return cell.cell_type == "markdown" and cell.source.startswith("##") and not _has_body_text(cell)


def _has_body_text(cell: Any) -> bool:
    """Return whether a Markdown cell has more than headings and horizontal rules."""
    return bool({token.type for token in PARSER.parse(cell.source)} - _HEADING_TOKENS)
