"""The Jupyter widget for a demo: its status text, buttons and chart."""

from collections.abc import Callable

import ipywidgets

from labkit.analysis.html_charts.markup import tag, with_style_sheet
from labkit.course.demos.base import Demo, DemoRunner, DemoView

_STYLE = """
.lk-scene{border:1px solid var(--jp-border-color2,#ddd);border-left:4px solid #0072b2;border-radius:6px;
padding:.7em 1em;max-width:62rem;box-sizing:border-box}
.lk-scene .widget-html-content{line-height:1.35;font-size:15px;min-width:0}
.lk-scene .lk .story{font-size:1.2em;font-weight:600;margin:.1em 0}
.lk-scene .lk .hint{color:var(--faint);margin:.1em 0 .4em}
.lk-scene .lk .told{min-height:4.6em}
.lk-scene .lk .refusal{color:var(--red);white-space:pre-wrap;margin:.3em 0}
.lk-scene .jupyter-button{width:auto;padding:0 1em;border-radius:5px;font-size:14px}
.lk-scene textarea{font-family:var(--jp-code-font-family,monospace)}
"""


class DemoWidget:
    """Displays a demo. `widget` first shows its introduction and a Start button, and then the running demo."""

    def __init__(self, demo: Demo) -> None:
        self._demo = demo
        self._runner: DemoRunner | None = None
        self._text, self._status, self._chart = ipywidgets.HTML(), ipywidgets.HTML(), ipywidgets.HTML()
        self._button_row = ipywidgets.HBox(layout={"flex_flow": "row wrap"})
        self._buttons: dict[str, ipywidgets.Button] = {}
        self._start = _make_button("Start", self._start_demo, "primary")
        self._stop = _make_button("Stop", self._stop_demo)
        self._editor = ipywidgets.Textarea(
            demo.editable_text or "", rows=2, layout={"width": "auto", "display": "none"}
        )
        styles = ipywidgets.HTML(with_style_sheet(tag("span")) + f"<style>{_STYLE}</style>", layout={"display": "none"})
        self.widget = ipywidgets.VBox([styles, self._text, self._editor, self._button_row, self._status, self._chart])
        self.widget.add_class("lk-scene")
        self.on_stopped("")

    def on_busy(self, busy_text: str) -> None:
        self._status.value = _wrap_html(tag("p.hint", f"{busy_text} …", role="status") if busy_text else "")
        for button in self._button_row.children:
            button.disabled = button is not self._stop

    def on_view(self, view: DemoView, error_message: str) -> None:
        self._text.value = _wrap_html(tag("div.told", tag("p.story", view.status), tag("p.hint", view.hint)))
        self._status.value = _wrap_html(tag("p.refusal", error_message, role="alert") if error_message else "")
        self._chart.value = _wrap_html(view.chart.html() if view.chart else "")
        self._editor.layout.display = "none" if self._demo.editable_text is None else None
        self._show_buttons(*(self._get_or_create_action_button(button.label) for button in view.buttons), self._stop)

    def on_stopped(self, reason: str) -> None:
        self._text.value = _wrap_html(tag("p.story", self._demo.title) + tag("p.hint", self._demo.introduction))
        self._status.value = _wrap_html(tag("p.hint", reason) if reason else "")
        self._editor.layout.display = "none"
        self._runner = None
        self._show_buttons(self._start)

    def _show_buttons(self, *buttons: ipywidgets.Button) -> None:
        self._button_row.children = buttons
        for button in buttons:
            button.disabled = False

    def _get_or_create_action_button(self, label: str) -> ipywidgets.Button:
        def forward_button_press() -> None:
            if runner := self._runner:
                if self._demo.editable_text is not None:
                    self._demo.editable_text = self._editor.value
                runner.queue_button_press(label)

        if label not in self._buttons:
            self._buttons[label] = _make_button(label, forward_button_press, "primary")
        return self._buttons[label]

    def _start_demo(self) -> None:
        # A double click must start the demo only once.
        if self._stop not in self._button_row.children:
            self._chart.value = ""
            self._show_buttons(self._stop)
            self._runner = DemoRunner(self._demo, self)

    def _stop_demo(self) -> None:
        if runner := self._runner:
            runner.stop()


def _make_button(label: str, on_click: Callable[[], None], style: str = "") -> ipywidgets.Button:
    button = ipywidgets.Button(description=label, button_style=style)
    button.on_click(lambda _: on_click())
    return button


def _wrap_html(content: str) -> str:
    return str(tag("div.lk", content))
