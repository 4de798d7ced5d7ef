"""Collection of the pictures that a notebook's HTML shows, and relocation of its links."""

import hashlib
import mimetypes
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote
from urllib.request import urlopen
from xml.etree import ElementTree

import nh3

from labkit._internal import paths

MIME_TYPES = mimetypes.MimeTypes()
MIME_TYPES.add_type("image/webp", ".webp")
_WEB_URL = re.compile(r"(?i)(https?:)?//")


def compute_checksum(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:12]


def build_data_url(bundle: Mapping[str, str]) -> str:
    """Return the picture of a MIME bundle as a data: URL, or "" if it has none."""
    for kind in ("image/png", "image/jpeg", "image/gif", "image/svg+xml", "image/webp", "image/bmp", "image/avif"):
        if text := bundle.get(kind):
            return f"data:{kind},{quote(text)}" if "<" in text else f"data:{kind};base64,{''.join(text.split())}"
    return ""


def _is_labkit_page(name: str) -> bool:
    return any((paths.docs_folder() / folder / name).exists() for folder in (".", "../notebooks", "../notebooks/labs"))


def _replace_inline_svg(page: Any, html: str) -> None:
    while svg := page.svg:
        # Read the source: the HTML parser has lowercased names such as viewBox.
        parts = html.split("\n", svg.sourceline - 1)[-1][svg.sourcepos :].split("</svg>")
        source = "</svg>".join([*parts[: len(svg("svg")) + 1], ""])
        source = source if svg.get("xmlns") else '<svg xmlns="http://www.w3.org/2000/svg"' + source[4:]
        svg.replace_with(page.new_tag("img", src=build_data_url({"image/svg+xml": source})))


class PictureCollector:
    """Collects `files` by their paths relative to `output`."""

    def __init__(self, notebook_folder: Path, output: Path, warn: Callable[[str], None]) -> None:
        self._folder, self._output, self._warn = notebook_folder, output, warn
        self.files: dict[str, bytes] = {}

    def collect(self, page: Any, html: str, attachments: Mapping[str, Any]) -> None:
        """Point the pictures and links of `page`, the parsed `html`, to their places as seen from the output."""
        _replace_inline_svg(page, html)
        self._collect_images(page, attachments)
        self._relocate_links(page)

    def _collect_images(self, page: Any, attachments: Mapping[str, Any]) -> None:
        attached = {f"attachment:{unquote(name)}": build_data_url(bundle) for name, bundle in attachments.items()}
        for image in page("img"):
            if not _WEB_URL.match(url := image.get("src", "")):
                try:
                    image["src"] = self._add_picture(attached.get(unquote(url), url))
                except OSError, ValueError, ElementTree.ParseError:
                    self._warn(f"left out the picture {unquote(url.partition(',')[0])}, which is missing or unreadable")
                    image.replace_with(image.get("alt", ""))
            elif self._output.suffix.lower() != ".md":
                self._warn(f"the picture {url} needs the network; download it, and show the file instead")

    def _relocate_links(self, page: Any) -> None:
        for link in page("a", href=True):
            path = link["href"].partition("#")[0]
            course_page = re.search(r"(\.\./docs/|\b\d+_)\w+\.(md|ipynb)$", path)
            if course_page and ":" not in path and _is_labkit_page(Path(path).name):
                link.unwrap()  # the reader has no copy of labkit's manual and notebooks
            elif (scheme := re.match(r"([\w+]+):", path)) and scheme[1].lower() not in nh3.ALLOWED_URL_SCHEMES:
                self._warn(f"left out the target of the link {link.get_text()!r}")
            elif path and not scheme:
                self._relocate_file_link(link)

    def _relocate_file_link(self, link: Any) -> None:
        path, separator, fragment = link["href"].partition("#")
        if self._output.suffix.lower() == ".pdf":  # the browser would store an absolute path on the student's machine
            self._warn(f"left out the target of the link {link.get_text()!r}; in a PDF, link to a web address")
            del link["href"]
        elif not path.startswith("/"):
            relative = Path(os.path.relpath(self._folder / unquote(path), self._output.parent))
            link["href"] = quote(relative.as_posix(), safe="/?=&") + separator + fragment

    def _add_picture(self, url: str) -> str:
        if url.startswith("data:"):
            with urlopen(url.replace("#", "%23")) as response:
                content, kind = response.read(), response.headers.get_content_type().replace("jpg", "jpeg")
        else:
            file = self._folder / unquote(re.split("[?#]", url)[0])
            kind = MIME_TYPES.guess_type(file.name)[0] or ""
            content = file.read_bytes() if kind.startswith("image/") and file.is_file() else b""
        if not content or not (suffix := MIME_TYPES.guess_extension(kind)):
            raise ValueError("not a picture")
        if suffix == ".svg":
            ElementTree.fromstring(content)  # browsers show no SVG file that is malformed
        # A name from the content never replaces a picture that another document shows.
        path = f"{self._output.stem}_files/{compute_checksum(content)}{suffix}"
        self.files[path] = content
        return quote(path)
