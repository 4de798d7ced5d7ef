"""Masking of a notebook's secrets in its code, text and outputs."""

import re
from collections.abc import Iterator
from typing import Any

from bs4 import BeautifulSoup

from labkit._internal.secret_masking.matching import Secret
from labkit._internal.secret_masking.notebook_masker import MASK, NotebookSecrets, replace_secrets
from labkit._internal.secret_masking.table_cells import find_secret_cells
from labkit.labs.hand_in.outputs import strip_ansi_codes

# ](plot.png, src="data:image/png;base64,AAAA or ]: attachment:plot.png
_LOCAL_LINK = re.compile(r"""(?:\]\(<?|src=["']|\]: )(?:data:image/[\w+/;,=]+|(?:attachment:)?[\w%./-]+\.\w{3,4}\b)""")


class SecretMasker:
    """Masks the values that syntax marks as secret, and the same values elsewhere in the notebook.

    Set `cell` to the current cell's number. `masked` lists the names of what was masked in each cell.
    """

    def __init__(self, notebook: Any, enabled: bool = True) -> None:
        self.cell, self._enabled = 0, enabled
        self.masked: dict[int, list[str]] = {}
        self._known = NotebookSecrets()
        if enabled:
            for cell in notebook.cells:
                self._add_secrets_of_cell(cell)

    def mask_text(self, text: str) -> str:
        return self._replace(text, self._known.find_in_text(text))

    def mask_markdown(self, source: str) -> str:
        """Mask with bullets, because asterisks are Markdown syntax. Leave the paths and data of pictures unchanged."""
        text = _LOCAL_LINK.sub(lambda link: "]".ljust(len(link[0])), source)
        return self._replace(source, self._known.find_in_text(text), "•" * len(MASK))

    def mask_code(self, source: str) -> str:
        """Mask literals, comments and other languages, and leave the Python around them valid."""
        return self._replace(source, self._known.find_in_code(source))

    def mask_table(self, header: list[str], body: list[list[str]]) -> tuple[list[str], list[list[str]]]:
        """Mask the secrets inside each cell, and each whole cell whose column or row has a secret's name."""
        rows = [[self.mask_text(text) for text in row] for row in body]
        for name, row, column in find_secret_cells(header, body):
            value = body[row][column]
            rows[row][column] = self._replace(value, [Secret(0, len(value), name)])
        return [self.mask_text(label) for label in header], rows

    def _add_secrets_of_cell(self, cell: Any) -> None:
        if cell.cell_type == "code":
            self._known.add_from_code(cell.source)
        else:
            self._known.add_from_text(cell.source)
        for text in _read_outputs(cell.get("outputs", [])):
            self._known.add_from_text(text)

    def _replace(self, text: str, secrets: list[Secret], mask: str = MASK) -> str:
        """Replace the secrets with `mask`, and record their names."""
        if not self._enabled:
            return text
        masked_text, names = replace_secrets(text, secrets, mask)
        for name in names:
            self._record_name(name)
        return masked_text

    def _record_name(self, name: str) -> None:
        if name in self._known:  # a password such as "my_secret" looks like a name, and the names are printed
            name = "secret"
        names = self.masked.setdefault(self.cell, [])
        if name not in names:
            names.append(name)


def _read_outputs(outputs: list[Any]) -> Iterator[str]:
    """Yield the texts of a cell's outputs. HTML is read twice: as plain text, and as table rows with bars."""
    yield strip_ansi_codes("".join(output.get("text", "") for output in outputs))
    yield from (strip_ansi_codes(output["evalue"]) for output in outputs if "evalue" in output)
    for data in (output.get("data", {}) for output in outputs):
        yield data.get("text/markdown") or data.get("text/plain", "")
        if "text/html" in data:
            page: Any = BeautifulSoup(data["text/html"], "html.parser")
            yield page.get_text()
            yield "\n".join("|".join(cell.get_text() for cell in row(["th", "td"])) for row in page("tr"))
