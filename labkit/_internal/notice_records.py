"""Invisible outputs that identify labkit's notices in a notebook, so that a hand-in can leave them out.

A record follows its notice and repeats the text. It cannot give an offset, because JupyterLab merges a cell's streams
and applies their carriage returns.
"""

import copy
import sys
from collections.abc import Iterable, Mapping
from typing import Any, TextIO

NOTICE_MIME = "application/vnd.labkit.notice+json"
"""The type of a notice's record. With an empty value, it marks its own output as a progress display."""
FIGURES_MIME = "application/vnd.labkit.figures+json"
RUNS_MIME = "application/vnd.labkit.runs+json"
PROVENANCE_MIME = "application/vnd.labkit.provenance+json"


def print_and_record(text: str, stream: TextIO, *, in_hand_in: bool = False) -> None:
    """Print a line immediately, and record it as a notice unless it belongs in a hand-in."""
    print(f"{text}\n", end="", file=stream, flush=True)  # one write, which another thread cannot split
    if not in_hand_in:
        record_notice(text, stream)


def record_notice(text: str, stream: Any, *, whole_line: bool = False) -> None:
    """Record a notice that was just flushed to `stream`. Do nothing unless the stream goes to a notebook cell.

    `whole_line` includes the text around the notice, such as a log prefix or the reply to a prompt.
    """
    iostream = sys.modules.get("ipykernel.iostream")
    if iostream is None or not isinstance(stream, iostream.OutStream):
        return
    # nbconvert warns about an output that has no type that it knows, and papermill would log an empty text/plain.
    data = {NOTICE_MIME: {"text": text, "stream": stream.name, "whole_line": whole_line}, "text/markdown": ""}
    content = {"data": data, "metadata": {}, "transient": {}}
    # From a background thread, display() may choose another cell than the stream did.
    stream.session.send(stream.pub_thread, "display_data", content, parent=stream.parent_header)


def remove_notices(outputs: Iterable[Any]) -> list[Any]:
    """Return a cell's outputs without recorded notices, progress displays and records. Adjacent streams are merged."""
    kept: list[Any] = []
    for output in outputs:
        data = output.get("data", {})
        if record := data.get(NOTICE_MIME):
            _remove_last_occurrence(record, kept)
        elif not data.keys() & {NOTICE_MIME, RUNS_MIME, PROVENANCE_MIME}:
            if kept and "text" in output and output["name"] == kept[-1].get("name"):
                kept[-1]["text"] += output["text"]
            else:
                kept.append(copy.copy(output))
    return kept


def _remove_last_occurrence(record: Mapping[str, Any], outputs: list[Any]) -> None:
    for index in reversed(range(len(outputs))):
        output = outputs[index]
        # JupyterLab stores a prompt and its reply in a stream named stdin; other front ends use stdout.
        if output.get("name") not in (record["stream"], "stdin") or record["text"] not in output["text"]:
            continue
        # A notice ends its line, unless JupyterLab has written it over a longer one after a carriage return.
        start = output["text"].rfind(record["text"] + "\n")
        if start < 0 or record["whole_line"]:
            start = output["text"].rfind(record["text"])
        before, after = output["text"][:start], output["text"][start + len(record["text"]) :]
        if record["whole_line"]:
            before, after = before[: before.rfind("\n") + 1], after.partition("\n")[2]
        elif not before or before.endswith("\n"):  # Otherwise the line break also ends a line of the user's.
            after = after.removeprefix("\n")
        output["text"] = before + after
        if not output["text"]:
            del outputs[index]
        return
