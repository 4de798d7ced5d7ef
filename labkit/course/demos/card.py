"""A scene in JupyterLab: its sentence, its buttons and its picture."""

from __future__ import annotations

from collections.abc import Callable

import ipywidgets

from labkit.analysis.charts.markup import styled, tag
from labkit.course.demos.playing import Playing
from labkit.course.demos.scene import Scene, Sight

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


class SceneCard:
    """`widget` shows the scene's invitation and a Start button, and then the scene."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._playing: Playing | None = None
        self._words, self._status, self._picture = ipywidgets.HTML(), ipywidgets.HTML(), ipywidgets.HTML()
        self._row = ipywidgets.HBox(layout={"flex_flow": "row wrap"})
        self._buttons: dict[str, ipywidgets.Button] = {}
        self._start = _button("Start", self._begin, "primary")
        self._stop = _button("Stop", self._end)
        self._box = ipywidgets.Textarea(scene.typed or "", rows=2, layout={"width": "auto", "display": "none"})
        sheets = ipywidgets.HTML(styled(tag("span")) + f"<style>{_STYLE}</style>", layout={"display": "none"})
        self.widget = ipywidgets.VBox([sheets, self._words, self._box, self._row, self._status, self._picture])
        self.widget.add_class("lk-scene")
        self.ended("")

    def waits(self, doing: str) -> None:
        self._status.value = _in_card(tag("p.hint", f"{doing} …", role="status") if doing else "")
        for button in self._row.children:
            button.disabled = button is not self._stop

    def sees(self, sight: Sight, refusal: str) -> None:
        self._words.value = _in_card(tag("div.told", tag("p.story", sight.says), tag("p.hint", sight.hint)))
        self._status.value = _in_card(tag("p.refusal", refusal, role="alert") if refusal else "")
        self._picture.value = _in_card(sight.chart.html() if sight.chart else "")
        self._box.layout.display = "none" if self._scene.typed is None else None
        self._offer(*(self._verb(button.words) for button in sight.verbs), self._stop)

    def ended(self, why: str) -> None:
        self._words.value = _in_card(tag("p.story", self._scene.title) + tag("p.hint", self._scene.invitation))
        self._status.value = _in_card(tag("p.hint", why) if why else "")
        self._box.layout.display = "none"
        self._playing = None
        self._offer(self._start)

    def _offer(self, *buttons: ipywidgets.Button) -> None:
        self._row.children = buttons
        for button in buttons:
            button.disabled = False

    def _verb(self, words: str) -> ipywidgets.Button:
        def press() -> None:
            if playing := self._playing:
                if self._scene.typed is not None:
                    self._scene.typed = self._box.value
                playing.press(words)

        if words not in self._buttons:
            self._buttons[words] = _button(words, press, "primary")
        return self._buttons[words]

    def _begin(self) -> None:
        if self._stop not in self._row.children:  # a double click starts one
            self._picture.value = ""
            self._offer(self._stop)
            self._playing = Playing(self._scene, self)

    def _end(self) -> None:
        if playing := self._playing:
            playing.stop()


def _button(words: str, does: Callable[[], None], style: str = "") -> ipywidgets.Button:
    button = ipywidgets.Button(description=words, button_style=style)
    button.on_click(lambda _: does())
    return button


def _in_card(content: str) -> str:
    return str(tag("div.lk", content))
