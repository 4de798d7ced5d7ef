"""`labkit lab` in Chromium, used as a student uses it: with the mouse and the keyboard."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx

from benchmarks.browser import Browser
from labkit._internal import paths
from labkit.clusters.system import local_ports
from labkit.clusters.waiting import wait_until

WIDTH = 1100
_START_S = 90.0
_LOOK_S = 0.1
_TALLEST = 1800
"""Of one screenshot, in pixels."""
_SETTINGS = {
    "notebook-extension/tracker": {"windowingMode": "none"},  # else cells that are out of sight are not in the page
    "apputils-extension/notification": {"fetchNews": "false", "checkForUpdates": False},
    "docmanager-extension/plugin": {"autosave": False},
}
_PANEL = "[...jupyterapp.shell.widgets('main')].find(each => each.sessionContext)"
_RUN = '.jp-NotebookPanel-toolbar [data-command="notebook:run-cell-and-select-next"]'
_CLICKABLE = "button, [role=button], summary, label, a"
_ERRORS = '.jp-OutputArea-output[data-mime-type="application/vnd.jupyter.error"], .jupyter-widgets-error-widget'
# The picture of a cluster stands in a shadow root, which selectors and `innerText` do not enter.
_DEEP = """window.deep = (within, selector) => [...document.querySelectorAll(within)]
    .flatMap(part => [part, ...[...part.querySelectorAll("*")].flatMap(each => each.shadowRoot ?? [])])
    .flatMap(root => [...root.querySelectorAll(selector)])"""
_CELLS = f"""{_PANEL}.content.widgets.map(cell => ({{
    is_code: cell.model.type === "code",
    source: cell.model.sharedModel.getSource(),
    tags: cell.model.getMetadata("tags") ?? [],
    is_running: cell.model.executionState === "running",
    error: [
        ...(cell.model.outputs?.toJSON() ?? []).filter(each => each.output_type === "error")
            .map(each => `${{each.ename}}: ${{each.evalue}}`),
        ...[...cell.node.querySelectorAll({json.dumps(_ERRORS)})].map(each => each.innerText),
    ][0] ?? "",
}}))"""


@dataclass(frozen=True)
class NotebookCell:
    """A cell as it is now. `error` is empty if it has raised none."""

    is_code: bool
    source: str
    tags: list[str]
    is_running: bool
    error: str


class JupyterLab:
    """One tab with one notebook. Every wait raises WaitTimeout at its deadline."""

    def __init__(self, browser: Browser, address: str, token: str, notebooks: Path) -> None:
        self.browser, self.notebooks = browser, notebooks
        self._address, self._token = address, token

    def open(self, notebook: str) -> None:
        """Show a notebook of the folder `notebooks`, with a kernel that is ready. Earlier kernels are ended."""
        self.end_kernels()
        workspace = f"lab/workspaces/{secrets.token_hex(4)}"
        page = f"{self._address}/{workspace}/tree/{paths.USER_NOTEBOOKS}/{notebook}?token={self._token}"
        self.browser.call("Emulation.setFocusEmulationEnabled", enabled=True)
        self.browser.open(page, WIDTH)
        self.until(
            f"!!window.jupyterapp && {_PANEL}?.sessionContext?.session?.kernel?.connectionStatus === 'connected'"
            f" && {_PANEL}.context.isReady && !document.querySelector('#jupyterlab-splash')",
            f"{notebook} to open",
            _START_S,
        )
        self.browser.value(f"void {_PANEL}.sessionContext.session.kernel.info.then(() => (window.answered = true))")
        self.browser.value(_DEEP)
        self.until("window.answered", "its kernel to answer", _START_S)
        self.browser.value("jupyterapp.shell.collapseLeft()")

    def end_kernels(self) -> None:
        """As the menu's Shut Down All Kernels does."""
        self.browser.value(f"if (window.jupyterapp && {_PANEL}) {_PANEL}.context.model.dirty = false")
        with httpx.Client(base_url=self._address, params={"token": self._token}, timeout=60, trust_env=False) as server:
            for session in server.get("/api/sessions").json():
                server.delete(f"/api/sessions/{session['id']}")

    def cells(self) -> list[NotebookCell]:
        return [NotebookCell(**cell) for cell in self.browser.value(_CELLS)]

    def start(self, number: int) -> None:
        """Select a cell, counted from 0, and click the button that runs it."""
        # An output that has the focus may take it anew when it is redrawn, which selects its own cell again.
        self.browser.value(f"document.activeElement.blur(), {_PANEL}.content.activeCellIndex = {number}")
        model = f"{_PANEL}.content.widgets[{number}].model"
        before = self.browser.value(f"{model}.executionCount")
        self.browser.click(_RUN)
        begun = f"{model}.executionState === 'running' || {model}.executionCount !== {json.dumps(before)}"
        self.until(begun, f"cell {number} to start")

    def run(self, number: int, within_s: float = 300) -> None:
        """Run a cell to its end. Raises AssertionError with its error."""
        self.start(number)
        wait_until(lambda: not self.cells()[number].is_running, within_s, f"cell {number} to end", interval_s=_LOOK_S)
        error = self.cells()[number].error
        assert not error, f"cell {number}: {error}"

    def text(self, within: str = ".jp-Notebook") -> str:
        """What can be read there without opening anything."""
        inner = f"deep({json.dumps(within)}, ':host > :not(style)').filter(each => each.checkVisibility())"
        parts = f"[...document.querySelectorAll({json.dumps(within)}), ...{inner}]"
        return str(self.browser.value(f"{parts}.map(each => each.innerText ?? '').join('\\n')"))

    def wait_for(self, words: str, within_s: float = 60, within: str = ".jp-OutputArea") -> None:
        """Until an output shows these words."""
        wait_until(lambda: words in self.text(within), within_s, f"the page to say {words!r}", interval_s=_LOOK_S)

    def offers(self, words: str, within: str = ".jp-OutputArea") -> bool:
        """Whether `click` would find something now."""
        return bool(self.browser.value(f"!!{_with_words(words, within)}"))

    def click(self, words: str, within_s: float = 60, within: str = ".jp-OutputArea") -> None:
        """The first button, link or folded part that has these words, once there is one that is enabled."""
        self._hit(_with_words(words, within), f"something to click that says {words!r}", within_s)

    def _hit(self, element: str, what: str, within_s: float = 60) -> None:
        """Click until a click has reached it: the page may move between aiming and pressing."""

        def is_hit() -> bool:
            if not (at := self.browser.value(f"({_AIM})({element})")):
                return False
            self.browser.drag((at[0], at[1]), (at[0], at[1]))
            return bool(self.browser.value("aimed.watch.abort(), aimed.isHit"))

        wait_until(is_hit, within_s, what, interval_s=_LOOK_S)

    def fill(self, selector: str, text: str) -> None:
        """Click into a field, and type over what it holds."""
        field = f"deep('.jp-OutputArea', {json.dumps(selector)}).find(each => each.checkVisibility() && !each.disabled)"
        self._hit(field, f"the field {selector}")
        self.browser.value("document.activeElement.select()")
        self.browser.type(text)

    def theme(self, theme: str) -> None:
        """`light` or `dark`: JupyterLab's own theme. The system's stays light, as it often does."""
        name = f"JupyterLab {theme.capitalize()}"
        self.browser.value(f"void jupyterapp.commands.execute('apputils:change-theme', {{theme: '{name}'}})")
        shown = f"document.body.dataset.jpThemeName === '{name}' && !document.querySelector('#jupyterlab-splash')"
        self.until(shown, f"the theme {name}")

    def screenshots(self, stem: Path) -> list[Path]:
        """All of the notebook, from top to bottom, as STEM-1.png, STEM-2.png …"""
        scrolled = "document.querySelector('.jp-Notebook .jp-WindowedPanel-outer')"
        cells = "document.querySelector('.jp-Notebook .jp-WindowedPanel-viewport').offsetHeight"
        height = self.browser.value(cells)
        self.browser.look(WIDTH, height=min(_TALLEST, height + 150))
        self.until(f"innerHeight - {scrolled}.clientHeight < 200", "the notebook to fill the window")
        step, written = self.browser.value(f"{scrolled}.clientHeight") - 30, []
        for number, top in enumerate(range(0, max(1, height - 30), step), 1):
            self.browser.value(f"{scrolled}.scrollTop = {top}")
            written.append(stem.with_name(f"{stem.name}-{number}.png"))
            self.browser.screenshot(written[-1])
        self.browser.look(WIDTH)
        return written

    def until(self, expression: str, what: str, within_s: float = 60) -> Any:
        """What a line of JavaScript gives, once that is true."""
        return wait_until(lambda: self.browser.value(expression), within_s, what, interval_s=_LOOK_S)


# Only a point at which the element is on top: a page that is still growing moves it.
# A click that misses all the same is stopped, since it could press another button.
_AIM = """element => {
    if (!element) return null;
    element.scrollIntoView({block: "center", behavior: "instant"});
    const box = element.getBoundingClientRect(), at = [box.x + box.width / 2, box.y + box.height / 2];
    if (!element.contains(element.getRootNode().elementFromPoint(...at))) return null;
    window.aimed = {isHit: false, watch: new AbortController()};
    addEventListener("click", event => {
        aimed.isHit = event.composedPath().includes(element);
        if (aimed.isHit) return;
        event.preventDefault();
        event.stopImmediatePropagation();
    }, {capture: true, once: true, signal: aimed.watch.signal});
    return at;
}"""


def _with_words(words: str, within: str) -> str:
    return (
        f"deep({json.dumps(within)}, '{_CLICKABLE}').find(each => each.checkVisibility() && !each.disabled"
        f" && each.ariaDisabled !== 'true' && each.textContent.toLowerCase().includes({json.dumps(words.lower())}))"
    )


@contextlib.contextmanager
def jupyterlab(browser: Browser, place: Path) -> Iterator[JupyterLab]:
    """`labkit lab PLACE`, with settings of its own. Notebooks that are in PLACE/my_notebooks already stay."""
    own = place / ".jupyter"
    for plugin, settings in _SETTINGS.items():
        file = own / "settings" / "@jupyterlab" / f"{plugin}.jupyterlab-settings"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(settings))
    folders = {"JUPYTERLAB_SETTINGS": "settings", "JUPYTERLAB_WORKSPACES": "workspaces", "JUPYTER_CONFIG": "config"}
    folders |= {"JUPYTER_RUNTIME": "runtime"}
    token, (port,) = secrets.token_hex(16), local_ports.find_free_ports(1, 0, ["JupyterLab"])
    environment = os.environ | {f"{name}_DIR": str(own / folder) for name, folder in folders.items()}
    options = [f"--port={port}", "--ServerApp.port_retries=0", "--expose-app-in-browser"]
    options += ["--LabApp.extension_manager=readonly", "--ServerApp.jpserver_extensions=jupyter_lsp=False"]
    command = [str(Path(sys.executable).parent / "labkit"), "lab", str(place), *options]
    address = f"http://127.0.0.1:{port}"
    with (own / "log").open("w") as log:
        server = subprocess.Popen(
            command, env=environment | {"JUPYTER_TOKEN": token}, stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )

    def answers() -> bool:
        assert server.poll() is None, (own / "log").read_text()
        with contextlib.suppress(httpx.TransportError):
            return httpx.get(f"{address}/api", trust_env=False).is_success
        return False

    try:
        wait_until(answers, _START_S, "JupyterLab to listen", interval_s=_LOOK_S)
        yield JupyterLab(browser, address, token, place / paths.USER_NOTEBOOKS)
    finally:
        server.terminate()  # it ends its kernels first
        try:
            server.wait(timeout=60)
        except subprocess.TimeoutExpired:
            server.kill()
            raise
