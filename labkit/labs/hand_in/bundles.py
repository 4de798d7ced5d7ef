"""Conversion of a cell's output, a MIME bundle, to Markdown, with one converter for each MIME type."""

import functools
import itertools
import json
import re
from collections.abc import Callable, Mapping
from html import escape
from typing import Any

from bs4 import BeautifulSoup

from labkit.labs.hand_in import jupyter_markdown, outputs
from labkit.labs.hand_in.masking import SecretMasker
from labkit.labs.hand_in.pictures import PictureCollector, build_data_url

_Bundle = Mapping[str, Any]
_DEFAULT_REPR = re.compile(r"(?s)<.*>")  # <Figure size 640x480 with 1 Axes>
_ADVICE = 'show a picture instead, as with Plotly\'s fig.show("png"), or paste a screenshot into a Markdown cell'


def _is_old_progress_display(data: _Bundle) -> bool:
    """Recognise a progress display of labkit 0.6.0, which recorded no notices."""
    text: str = data.get("text/plain", "")
    return text.startswith("✓") and data.get("text/html") == f'<span style="opacity:.65">{escape(text)}</span>'


def _shows_more_than_picture(html: str) -> bool:
    if "<script" in html:
        return False
    return "<table" in html or ("<img" in html and bool(BeautifulSoup(html, "html.parser").get_text().strip()))


def _read_alt_text(metadata: Mapping[str, Any]) -> dict[str, str]:
    """Return a picture's `alt`, which IPython's Image and nbconvert keep in the metadata, as the bundle's text."""
    of_pictures = [value for kind, value in metadata.items() if kind.startswith("image/") and isinstance(value, dict)]
    return next(({"text/plain": str(each["alt"])} for each in of_pictures if each.get("alt")), {})


def _apply_terminal_codes(text: str) -> str:
    """Return text as Jupyter shows it: without ANSI codes, and overwritten after a carriage return."""
    lines = outputs.strip_ansi_codes(text).split("\n")
    lines = [functools.reduce(lambda old, new: old[:-1] + new, line.split("\b")) for line in lines]
    lines = [functools.reduce(lambda old, new: new + old[len(new) :], line.split("\r")) for line in lines]
    return "\n".join(lines)


class BundleConverter:
    """Converts outputs and the text of cells to masked Markdown, and adds their pictures to `pictures`."""

    def __init__(
        self, masker: SecretMasker, pictures: PictureCollector, warn: Callable[[str], None], *, renders_mermaid: bool
    ) -> None:
        self._masker, self._pictures, self._warn = masker, pictures, warn
        self._renders_mermaid = renders_mermaid

    def convert_output(self, output: Mapping[str, Any]) -> str:
        """Convert a displayed result, or an error's message without its traceback."""
        if "ename" not in output:
            return self._convert_bundle({**output.get("data", {}), **_read_alt_text(output.get("metadata", {}))})
        # Mask the message alone: after a name such as InvalidPassword, its first word would look like a secret.
        parts = [self._masker.mask_text(_apply_terminal_codes(output.get(key, ""))) for key in ("ename", "evalue")]
        return outputs.format_code_block(": ".join(filter(None, parts)).rstrip())

    def _convert_bundle(self, data: _Bundle) -> str:
        """Convert the richest representation that needs no JavaScript. A converter returns None to decline."""
        if _is_old_progress_display(data):
            return ""
        for converter in (self._try_image, self._try_html, self._try_markdown, self._try_latex, self._try_json):
            if (markdown := converter(data)) is not None:
                return markdown
        return self._fall_back_to_text(data)

    def _try_image(self, data: _Bundle) -> str | None:
        url, text = build_data_url(data), data.get("text/plain", "")
        if not url or _shows_more_than_picture(data.get("text/html", "")):
            return None
        description = "Chart" if _DEFAULT_REPR.fullmatch(text) else escape(text)
        return self._convert_html(f'<img alt="{description}" src="{url}">')

    def _try_html(self, data: _Bundle) -> str | None:
        html = data.get("text/html", "")
        if not html or ("text/markdown" in data and "<script" in html):
            return None
        return self._convert_html(html) or None

    def _try_markdown(self, data: _Bundle) -> str | None:
        if "text/markdown" not in data:
            return None
        return self.convert_markdown(data["text/markdown"] or data.get("text/latex", "").strip(), {})

    def _try_latex(self, data: _Bundle) -> str | None:
        if not (latex := data.get("text/latex", "").strip()):
            return None
        return self.convert_markdown(latex, {}) if latex.startswith("$") else self.convert_text(latex)

    def _try_json(self, data: _Bundle) -> str | None:
        if "application/json" not in data:
            return None
        return self.convert_text(json.dumps(data["application/json"], indent=2, ensure_ascii=False))

    def _fall_back_to_text(self, data: _Bundle) -> str:
        text = data.get("text/plain", "")
        if kinds := [kind for kind in data if kind not in ("text/plain", "text/html") and "vnd.labkit." not in kind]:
            self._warn(f"left out an output of type {kinds[0]}; {_ADVICE}")
        is_widget = "application/vnd.jupyter.widget-view+json" in data and re.match(r"\w+\(", text)
        is_placeholder = _DEFAULT_REPR.fullmatch(text) and len(data) > 1
        return "" if is_widget or is_placeholder else self.convert_text(text)

    def convert_text(self, text: str) -> str:
        return outputs.convert_text(self._masker.mask_text(_apply_terminal_codes(text)))

    def convert_markdown(self, source: str, attachments: Mapping[str, Any]) -> str:
        source = self._masker.mask_markdown(source)
        if not any(syntax in source for syntax in ("](", "]:", "<", "$", "\\begin", "```", "~~~")):
            return source.strip("\n")  # nothing to relocate, and nothing that could reach into the next cell
        html = jupyter_markdown.render_html(source)
        return outputs.convert_html(self._make_static(html, attachments), str)

    def _convert_html(self, html: str) -> str:
        return outputs.convert_html(self._make_static(html, {}), self._masker.mask_text, self._masker.mask_table)

    def _make_static(self, html: str, attachments: Mapping[str, Any]) -> str:
        """Collect the pictures, and name the elements that a static document cannot show."""
        page = BeautifulSoup(html + "\n", "html.parser")
        for element in page.select("script, iframe, video, audio, canvas, object, embed, progress, meter, input, math"):
            self._warn(f"left out an HTML <{element.name}> element; if it shows a result, {_ADVICE}")
        if not self._renders_mermaid and page.select_one("pre > code.language-mermaid"):
            self._warn("a Mermaid diagram appears as its source text; paste a screenshot into a Markdown cell instead")
        for element in page.select("[hidden], iframe, button svg"):
            element.extract()
        for element in page("div", style=re.compile("white-space: *pre")):
            element.name = "div" if element.table else "pre"
        self._pictures.collect(page, html, attachments)
        for element, name in itertools.product(page(["a", "img"]), ("href", "src", "alt")):
            if name in element.attrs and (name != "src" or "//" in element[name]):
                element[name] = self._masker.mask_text(element[name])
        return str(page)
