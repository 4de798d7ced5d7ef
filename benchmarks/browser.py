"""Headless Chromium, controlled through the DevTools protocol."""

import base64
import contextlib
import json
import subprocess
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import httpx
import websocket

from labkit.analysis.report import pdf
from labkit.clusters.waiting import wait_until

_TIMEOUT_S = 60
_KEY_CODES = {"Tab": 9, "Enter": 13, "End": 35, "Home": 36, "ArrowLeft": 37, "ArrowRight": 39, "PageDown": 34}


class Browser:
    """One browser tab. Collects the URLs that its pages request, and their errors and console warnings."""

    def __init__(self, address: str) -> None:
        # The library would validate UTF-8 byte by byte in Python, which takes seconds for a notebook's messages.
        self._socket = websocket.create_connection(
            address, timeout=_TIMEOUT_S, suppress_origin=True, skip_utf8_validation=True
        )
        self._command_ids = count(1)
        self.requests: list[str] = []
        self.console_errors: list[str] = []
        self._loaded: set[str] = set()
        for domain in ("Page", "Runtime", "Network", "Log"):
            self.call(f"{domain}.enable")
        self.call("Page.setLifecycleEventsEnabled", enabled=True)

    def call(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Send a DevTools command, and return its result."""
        command_id = next(self._command_ids)
        self._socket.send(json.dumps({"id": command_id, "method": method, "params": parameters}))
        while (message := self._receive_message()).get("id") != command_id:
            pass
        assert "error" not in message, message
        return message["result"]

    def open(self, page: Path | str, width: int) -> None:
        """Open a file or URL in a window of the given width, and wait for the page's load event."""
        self.emulate(width)
        loader = self.call("Page.navigate", url=page if isinstance(page, str) else page.as_uri())["loaderId"]
        while loader not in self._loaded:  # the previous page's load event may still arrive
            self._receive_message()

    def emulate(self, width: int, theme: str = "light", media: str = "screen", height: int = 900) -> None:
        """Set the window size, the colour scheme (`light` or `dark`) and the media type (`screen` or `print`)."""
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)
        self.call(
            "Emulation.setEmulatedMedia", media=media, features=[{"name": "prefers-color-scheme", "value": theme}]
        )

    def evaluate(self, expression: str) -> Any:
        """Evaluate a JavaScript expression, and return its value."""
        response = self.call("Runtime.evaluate", expression=expression, returnByValue=True)
        assert "exceptionDetails" not in response, response
        return response["result"].get("value")

    def locate(self, selector: str, across: float = 0.5) -> tuple[float, float]:
        """Scroll an element into view. Return its centre, or the point at the fraction `across` of its width."""
        box = self.evaluate(
            f"(each => (each.scrollIntoView({{block: 'center'}}), each.getBoundingClientRect().toJSON()))"
            f"(document.querySelector({json.dumps(selector)}))"
        )
        return box["x"] + across * box["width"], box["y"] + box["height"] / 2

    def move_mouse(self, at: tuple[float, float]) -> None:
        self.call("Input.dispatchMouseEvent", type="mouseMoved", x=at[0], y=at[1])

    def drag(self, begin: tuple[float, float], end: tuple[float, float]) -> None:
        self.move_mouse(begin)
        for kind, (x, y) in (("mousePressed", begin), ("mouseMoved", end), ("mouseReleased", end)):
            self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    def click(self, selector: str) -> None:
        at = self.locate(selector)
        self.drag(at, at)

    def press(self, key: str) -> None:
        code = _KEY_CODES[key]
        for kind in ("keyDown", "keyUp"):
            text = "\r" if (kind, key) == ("keyDown", "Enter") else ""  # Enter activates a button only with this text
            self.call("Input.dispatchKeyEvent", type=kind, key=key, code=key, windowsVirtualKeyCode=code, text=text)

    def type(self, text: str) -> None:
        """Type text into the focused field."""
        self.call("Input.insertText", text=text)

    def screenshot(self, file: Path) -> None:
        """Save the visible part of the page as a PNG file."""
        file.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))

    def _receive_message(self) -> dict[str, Any]:
        message: dict[str, Any] = json.loads(self._socket.recv())
        match message.get("method"):
            case "Page.lifecycleEvent" if message["params"]["name"] == "load":
                self._loaded.add(message["params"]["loaderId"])
            case "Network.requestWillBeSent":
                self.requests.append(message["params"]["request"]["url"])
            case "Runtime.exceptionThrown":
                self.console_errors.append(str(message["params"]["exceptionDetails"]))
            case "Log.entryAdded":
                self.console_errors.append(str(message["params"]["entry"]))
            case "Runtime.consoleAPICalled" if message["params"]["type"] in ("error", "warning"):
                self.console_errors.append(str(message["params"]["args"]))
        return message


@contextlib.contextmanager
def launch_chromium(profile: Path) -> Iterator[Browser]:
    """Start Chromium with the given profile folder, and yield its tab."""
    program = pdf.find_browser()
    options = [
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup",  # these take 2 s of CPU to load
        "--hide-scrollbars",
        "--remote-debugging-port=0",
        f"--user-data-dir={profile}",
    ]
    with (profile / "log").open("w+") as log:
        process = subprocess.Popen([program, *options, "about:blank"], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            yield Browser(_find_tab_url(process, profile / "DevToolsActivePort"))
        finally:
            process.terminate()
            process.wait(timeout=10)


def _find_tab_url(process: subprocess.Popen[bytes], port_file: Path) -> str:
    """Return the WebSocket URL of Chromium's tab, once Chromium has written its debugging port to `port_file`."""

    def read_port() -> str:
        assert process.poll() is None, "Chromium ended"
        return port_file.read_text().split("\n")[0] if port_file.exists() else ""

    tabs = httpx.get(f"http://127.0.0.1:{wait_until(read_port, _TIMEOUT_S, 'Chromium to listen')}/json/list").json()
    return next(tab["webSocketDebuggerUrl"] for tab in tabs if tab["type"] == "page")
