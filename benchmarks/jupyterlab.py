"""A driver that operates `labkit lab` in Chromium with the mouse and keyboard, as a student does."""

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
_STARTUP_TIMEOUT_S = 90.0
_POLL_INTERVAL_S = 0.1
_MAX_SCREENSHOT_HEIGHT = 1800
"""In pixels. A longer notebook is split into several screenshots."""
_SETTINGS = {
    "apputils-extension/notification": {"fetchNews": "false", "checkForUpdates": False},
    "docmanager-extension/plugin": {"autosave": False},
}
_PANEL = "[...jupyterapp.shell.widgets('main')].find(each => each.sessionContext)"
_RUN_BUTTON = '.jp-NotebookPanel-toolbar [data-command="notebook:run-cell-and-select-next"]'
_CLICKABLE = "button, [role=button], summary, label, a"
_ERRORS = '.jp-OutputArea-output[data-mime-type="application/vnd.jupyter.error"], .jupyter-widgets-error-widget'
# The cluster diagram is inside a shadow root, which selectors and `innerText` do not enter.
_DEEP_QUERY_JS = """window.deep = (within, selector) => [...document.querySelectorAll(within)]
    .flatMap(part => [part, ...[...part.querySelectorAll("*")].flatMap(each => each.shadowRoot ?? [])])
    .flatMap(root => [...root.querySelectorAll(selector)])"""
_READ_CELLS_JS = f"""{_PANEL}.content.widgets.map(cell => ({{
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
    """The current state of a notebook cell. `error` is empty unless the cell raised one."""

    is_code: bool
    source: str
    tags: list[str]
    is_running: bool
    error: str


class JupyterLab:
    """A JupyterLab tab with one open notebook. Methods that wait raise WaitTimeout at their deadline."""

    def __init__(self, browser: Browser, address: str, token: str, notebooks: Path) -> None:
        self.browser, self.notebooks = browser, notebooks
        self._address, self._token = address, token

    def open(self, notebook: str) -> None:
        """Shut down earlier kernels, open a notebook from the folder `notebooks`, and wait for its kernel."""
        self.shut_down_kernels()
        workspace = f"lab/workspaces/{secrets.token_hex(4)}"
        page = f"{self._address}/{workspace}/tree/{paths.USER_NOTEBOOKS}/{notebook}?token={self._token}"
        self.browser.call("Emulation.setFocusEmulationEnabled", enabled=True)
        self.browser.open(page, WIDTH)
        self.until(
            f"!!window.jupyterapp && {_PANEL}?.sessionContext?.session?.kernel?.connectionStatus === 'connected'"
            f" && {_PANEL}.context.isReady && !document.querySelector('#jupyterlab-splash')",
            f"{notebook} to open",
            _STARTUP_TIMEOUT_S,
        )
        self.browser.evaluate(f"void {_PANEL}.sessionContext.session.kernel.info.then(() => (window.answered = true))")
        self.browser.evaluate(_DEEP_QUERY_JS)
        self.until("window.answered", "the kernel to respond", _STARTUP_TIMEOUT_S)
        self.browser.evaluate("jupyterapp.shell.collapseLeft()")

    def shut_down_kernels(self) -> None:
        """Shut down all kernels, like the menu item Shut Down All Kernels."""
        self.browser.evaluate(f"if (window.jupyterapp && {_PANEL}) {_PANEL}.context.model.dirty = false")
        with httpx.Client(base_url=self._address, params={"token": self._token}, timeout=60, trust_env=False) as server:
            for session in server.get("/api/sessions").json():
                server.delete(f"/api/sessions/{session['id']}")

    def cells(self) -> list[NotebookCell]:
        return [NotebookCell(**cell) for cell in self.browser.evaluate(_READ_CELLS_JS)]

    def start_cell(self, number: int) -> None:
        """Select a cell by its zero-based index, and click the Run button."""
        # Blur first: a focused output may take the focus again when it is redrawn, and so reselect its own cell.
        self.browser.evaluate(f"document.activeElement.blur(), {_PANEL}.content.activeCellIndex = {number}")
        model = f"{_PANEL}.content.widgets[{number}].model"
        before = self.browser.evaluate(f"{model}.executionCount")
        self._click_element(f"document.querySelector({json.dumps(_RUN_BUTTON)})", "the Run button")
        has_started = f"{model}.executionState === 'running' || {model}.executionCount !== {json.dumps(before)}"
        self.until(has_started, f"cell {number} to start")

    def run(self, number: int, within_s: float = 300) -> None:
        """Run a cell and wait until it finishes. Raises AssertionError if the cell raises an error."""
        self.start_cell(number)
        wait_until(
            lambda: not self.cells()[number].is_running, within_s, f"cell {number} to end", interval_s=_POLL_INTERVAL_S
        )
        error = self.cells()[number].error
        assert not error, f"cell {number}: {error}"

    def run_all(self) -> None:
        """Execute the command Run All Cells, without waiting for the cells."""
        self.browser.evaluate("void jupyterapp.commands.execute('notebook:run-all-cells')")

    def text(self, within: str = ".jp-Notebook") -> str:
        """Return the visible text inside the selector `within`. Collapsed sections are left out."""
        inner = f"deep({json.dumps(within)}, ':host > :not(style)').filter(each => each.checkVisibility())"
        parts = f"[...document.querySelectorAll({json.dumps(within)}), ...{inner}]"
        return str(self.browser.evaluate(f"{parts}.map(each => each.innerText ?? '').join('\\n')"))

    def wait_for(self, words: str, within_s: float = 60, within: str = ".jp-OutputArea") -> None:
        """Wait until an output shows the given text."""
        wait_until(
            lambda: words in self.text(within), within_s, f"the page to say {words!r}", interval_s=_POLL_INTERVAL_S
        )

    def has_clickable(self, words: str, within: str = ".jp-OutputArea") -> bool:
        """Return whether `click` would find an enabled element with this text now."""
        return bool(self.browser.evaluate(f"!!{_find_clickable_js(words, within)}"))

    def click(self, words: str, within_s: float = 60, within: str = ".jp-OutputArea") -> None:
        """Wait for an enabled button, link or collapsed section with this text, and click the first one."""
        self._click_element(_find_clickable_js(words, within), f"something to click that says {words!r}", within_s)

    def _click_element(self, element: str, description: str, within_s: float = 60) -> None:
        """Retry until a click reaches the element. The layout may shift between locating and clicking it."""

        def try_click() -> bool:
            if not (at := self.browser.evaluate(f"({_LOCATE_AND_GUARD_CLICK_JS})({element})")):
                return False
            self.browser.drag((at[0], at[1]), (at[0], at[1]))
            return bool(self.browser.evaluate("aimed.watch.abort(), aimed.isHit"))

        wait_until(try_click, within_s, description, interval_s=_POLL_INTERVAL_S)

    def fill(self, selector: str, text: str) -> None:
        """Click a field and replace its text."""
        field = f"deep('.jp-OutputArea', {json.dumps(selector)}).find(each => each.checkVisibility() && !each.disabled)"
        self._click_element(field, f"the field {selector}")
        self.browser.evaluate("document.activeElement.select()")
        self.browser.type(text)

    def set_theme(self, theme: str) -> None:
        """Switch JupyterLab's theme to `light` or `dark`. The system theme stays light, as it does for many users."""
        name = f"JupyterLab {theme.capitalize()}"
        self.browser.evaluate(f"void jupyterapp.commands.execute('apputils:change-theme', {{theme: '{name}'}})")
        shown = f"document.body.dataset.jpThemeName === '{name}' && !document.querySelector('#jupyterlab-splash')"
        self.until(shown, f"the theme {name}")

    def save_screenshots(self, stem: Path) -> list[Path]:
        """Save the whole notebook, from top to bottom, as STEM-1.png, STEM-2.png and so on."""
        scrolled = "document.querySelector('.jp-Notebook .jp-WindowedPanel-outer')"
        cells = "document.querySelector('.jp-Notebook .jp-WindowedPanel-viewport').offsetHeight"
        height = self.browser.evaluate(cells)
        self.browser.emulate(WIDTH, height=min(_MAX_SCREENSHOT_HEIGHT, height + 150))
        self.until(f"innerHeight - {scrolled}.clientHeight < 200", "the notebook to fill the window")
        step, files = self.browser.evaluate(f"{scrolled}.clientHeight") - 30, []
        for number, top in enumerate(range(0, max(1, height - 30), step), 1):
            self.browser.evaluate(f"{scrolled}.scrollTop = {top}")
            files.append(stem.with_name(f"{stem.name}-{number}.png"))
            self.browser.screenshot(files[-1])
        self.browser.emulate(WIDTH)
        return files

    def until(self, expression: str, description: str, within_s: float = 60) -> Any:
        """Wait until a JavaScript expression is truthy, and return its value."""
        return wait_until(lambda: self.browser.evaluate(expression), within_s, description, interval_s=_POLL_INTERVAL_S)


# Returns the element's centre only if nothing covers it, because elements move while the page is still growing.
# A click that misses anyway is cancelled, since it could press another button.
_LOCATE_AND_GUARD_CLICK_JS = """element => {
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


def _find_clickable_js(words: str, within: str) -> str:
    return (
        f"deep({json.dumps(within)}, '{_CLICKABLE}').find(each => each.checkVisibility() && !each.disabled"
        f" && each.ariaDisabled !== 'true' && each.textContent.toLowerCase().includes({json.dumps(words.lower())}))"
    )


@contextlib.contextmanager
def launch_jupyterlab(browser: Browser, working_folder: Path, windowing_mode: str = "none") -> Iterator[JupyterLab]:
    """Run `labkit lab FOLDER` with isolated settings. Notebooks already in FOLDER/my_notebooks are kept.

    `windowing_mode` is JupyterLab's setting. Only "none" renders off-screen cells, as `text` and `click` need.
    """
    jupyter_home = working_folder / ".jupyter"
    windowing = {"notebook-extension/tracker": {"windowingMode": windowing_mode}}
    for plugin, settings in (_SETTINGS | windowing).items():
        file = jupyter_home / "settings" / "@jupyterlab" / f"{plugin}.jupyterlab-settings"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(settings))
    folders = {"JUPYTERLAB_SETTINGS": "settings", "JUPYTERLAB_WORKSPACES": "workspaces", "JUPYTER_CONFIG": "config"}
    folders |= {"JUPYTER_RUNTIME": "runtime"}
    token, (port,) = secrets.token_hex(16), local_ports.find_free_ports(1, 0, ["JupyterLab"])
    environment = os.environ | {f"{name}_DIR": str(jupyter_home / folder) for name, folder in folders.items()}
    options = [f"--port={port}", "--ServerApp.port_retries=0", "--expose-app-in-browser"]
    options += ["--LabApp.extension_manager=readonly", "--ServerApp.jpserver_extensions=jupyter_lsp=False"]
    command = [str(Path(sys.executable).parent / "labkit"), "lab", str(working_folder), *options]
    address = f"http://127.0.0.1:{port}"
    with (jupyter_home / "log").open("w") as log:
        server = subprocess.Popen(
            command, env=environment | {"JUPYTER_TOKEN": token}, stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )

    def is_listening() -> bool:
        assert server.poll() is None, (jupyter_home / "log").read_text()
        with contextlib.suppress(httpx.TransportError):
            return httpx.get(f"{address}/api", trust_env=False).is_success
        return False

    try:
        wait_until(is_listening, _STARTUP_TIMEOUT_S, "JupyterLab to listen", interval_s=_POLL_INTERVAL_S)
        yield JupyterLab(browser, address, token, working_folder / paths.USER_NOTEBOOKS)
    finally:
        server.terminate()  # JupyterLab shuts down its kernels first
        try:
            server.wait(timeout=60)
        except subprocess.TimeoutExpired:
            server.kill()
            raise
