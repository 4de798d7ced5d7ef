"""Generated regions of a file: the text between the comments `generated: NAME` and `end of generated`."""

import re
import textwrap
from collections.abc import Callable, Mapping

import click

Renderers = Mapping[str, Callable[[], str]]

_CODE_REGION = re.compile(
    r"(?ms)^(?P<begin>(?P<indent> *)# generated: (?P<name>[^\n]+)\n).*?(?P<end>^ *# end of generated)"
)
_MARKDOWN_REGION = re.compile(
    r"(?s)(?P<begin><!-- generated: (?P<name>.+?) -->)(?P<old>.*?)(?P<end><!-- end of generated -->)"
)


def fill_regions(source: str, renderers: Renderers) -> str:
    """Replace each region's content with its renderer's output. In Markdown, a region within one line stays inline."""

    def render(match: re.Match[str]) -> str:
        if match["name"] not in renderers:
            raise click.ClickException(f"unknown generated region {match['name']!r}; available: {', '.join(renderers)}")
        return renderers[match["name"]]()

    def replace_in_code(match: re.Match[str]) -> str:
        return f"{match['begin']}{textwrap.indent(render(match), match['indent'])}\n{match['end']}"

    def replace_in_markdown(match: re.Match[str]) -> str:
        padding = "\n\n" if match["old"].startswith("\n") else ""
        return f"{match['begin']}{padding}{render(match)}{padding}{match['end']}"

    if source.count("end of generated") != len(re.findall("(?:#|<!--) generated: ", source)):
        raise click.ClickException(
            f"a generated region lacks its start or end marker, in the text that begins {source[:60]!r}"
        )
    return _MARKDOWN_REGION.sub(replace_in_markdown, _CODE_REGION.sub(replace_in_code, source))
