"""The table of options in the docstrings of `load_test` and `background_load`."""

import inspect
import json
import textwrap
from collections.abc import Callable, Collection, Sequence

from labkit.kit.load_options import LoadTestOptions

_LINE_WIDTH = 116


def append_option_table(function: Callable[..., object], omitted: Collection[str] = (), **defaults: object) -> None:
    """Append the options that the signature does not name to the docstring. `defaults` override the declared ones."""
    # `seed_is_random` is accepted only so that a run's stored parameters can be passed again.
    unlisted = {*inspect.signature(function).parameters, *omitted, "seed_is_random"}
    options = []
    for name in sorted(set(LoadTestOptions.list_option_names()) - unlisted):
        field = LoadTestOptions.model_fields[name]
        default, meaning = defaults.get(name, field.default), str(field.description)
        if choices := LoadTestOptions.choices().get(name):
            meaning += f" (one of {', '.join(map(json.dumps, choices))})"
        options.append((name, repr(default).replace("'", '"'), meaning))
    function.__doc__ = "\n".join([inspect.cleandoc(function.__doc__ or "").rstrip(), "", *_format_table(options)])


def _format_table(options: Sequence[tuple[str, str, str]]) -> list[str]:
    """Format a table in reStructuredText, which `labkit site` renders. Each name and default must fit its column."""
    name_width = max(len(name) for name, _, _ in options)
    default_width = max(len(default) for _, default, _ in options)

    def format_row(name: str, default: str, meaning: str) -> str:
        return f"{name:{name_width}}  {default:{default_width}}  {meaning}"

    indent = format_row("", "", "")
    border = format_row("=" * name_width, "=" * default_width, "=" * (_LINE_WIDTH - len(indent)))
    rows = [
        textwrap.fill(format_row(*row), _LINE_WIDTH, subsequent_indent=indent, break_on_hyphens=False)
        for row in options
    ]
    return [border, format_row("option", "default", "meaning"), border, *rows, border]
