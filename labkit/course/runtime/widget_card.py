"""The styled container for a lesson's input fields and buttons."""

from collections.abc import Sequence
from typing import Any

_STYLE = """<style>
.lk-card{max-width:62rem;border-left:3px solid #0072b2;padding:.2em 0 .6em 1em}
.lk-card .widget-html-content{font-size:var(--jp-content-font-size1,14px);line-height:1.5}
.lk-card .widget-html{margin-top:.6em}
.lk-card .widget-toggle-button{width:auto;padding:0 1em;margin:3px 6px 3px 0;border-radius:1em}
.lk-card .widget-toggle-button.mod-active{background:#0072b2;color:#fff;box-shadow:none}
</style>"""


def build_widget_container(parts: Sequence[Any], fallback: str) -> Any:
    """Stack widgets. Where widgets cannot be shown, as in an export, the reader sees the text `fallback`."""
    import ipywidgets

    class WidgetCard(ipywidgets.VBox):  # type: ignore[misc]
        def _repr_mimebundle_(self, **options: Any) -> dict[str, Any]:
            return {**super()._repr_mimebundle_(**options), "text/plain": fallback}

    return WidgetCard([ipywidgets.HTML(_STYLE, layout={"display": "none"}), *parts]).add_class("lk-card")
