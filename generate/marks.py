"""The marks between which a generated text stands: `generated: NAME` and `end of generated`, each as a comment."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Callable, Mapping

import click

Texts = Mapping[str, Callable[[], str]]

_IN_CODE = re.compile(
    r"(?ms)^(?P<begin>(?P<indent> *)# generated: (?P<name>[^\n]+)\n).*?(?P<end>^ *# end of generated)"
)
_IN_PAGE = re.compile(r"(?s)(?P<begin><!-- generated: (?P<name>.+?) -->)(?P<old>.*?)(?P<end><!-- end of generated -->)")


def filled(source: str, texts: Texts) -> str:
    """With today's text between each two marks. In a page, marks on one line have a phrase between them."""

    def text(found: re.Match[str]) -> str:
        if found["name"] not in texts:
            raise click.ClickException(f"no generated text is called {found['name']!r}; there are: {', '.join(texts)}")
        return texts[found["name"]]()

    def in_code(found: re.Match[str]) -> str:
        return f"{found['begin']}{textwrap.indent(text(found), found['indent'])}\n{found['end']}"

    def in_page(found: re.Match[str]) -> str:
        around = "\n\n" if found["old"].startswith("\n") else ""
        return f"{found['begin']}{around}{text(found)}{around}{found['end']}"

    if source.count("end of generated") != len(re.findall("(?:#|<!--) generated: ", source)):
        raise click.ClickException(
            f"a generated text lacks one of its two marks, in the text that begins {source[:60]!r}"
        )
    return _IN_PAGE.sub(in_page, _IN_CODE.sub(in_code, source))
