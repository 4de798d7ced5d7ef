"""The table of options in the docstrings of `load_test` and `background_load`."""

import inspect
import json
import textwrap
from collections.abc import Callable, Collection

from labkit.kit.arguments import LoadTestOptions


def append_option_table(function: Callable[..., object], omitted: Collection[str] = (), **defaults: object) -> None:
    """Append the options that the signature does not name to the docstring. `defaults` override the declared ones."""
    format_row = "{:17}  {:13}  {}".format
    border = format_row("=" * 17, "=" * 13, "=" * 82)  # of a table in reStructuredText, which `labkit site` renders
    rows = [border, format_row("option", "default", "meaning"), border]
    # `seed_is_random` is accepted only so that a run's stored parameters can be passed again.
    unlisted = {*inspect.signature(function).parameters, *omitted, "seed_is_random"}
    for name in sorted(set(LoadTestOptions.list_option_names()) - unlisted):
        field = LoadTestOptions.model_fields[name]
        default, meaning = defaults.get(name, field.default), str(field.description)
        if choices := LoadTestOptions.choices().get(name):
            meaning += f" (one of {', '.join(map(json.dumps, choices))})"
        rows.append(format_row(name, repr(default).replace("'", '"'), meaning))
    lines = [textwrap.fill(row, 116, subsequent_indent=format_row("", "", ""), break_on_hyphens=False) for row in rows]
    function.__doc__ = "\n".join([inspect.cleandoc(function.__doc__ or "").rstrip(), "", *lines, border])
