"""Chromium without a window, driven through its DevTools protocol."""

from __future__ import annotations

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

_ANSWER_S = 60
_KEYS = {"Tab": 9, "Enter": 13, "End": 35, "Home": 36, "ArrowLeft": 37, "ArrowRight": 39, "PageDown": 34}


class Browser:
    """One tab. What pages ask for, and what they complain of, is collected."""

    def __init__(self, address: str) -> None:
        # The library would validate UTF-8 byte by byte in Python, which takes seconds for a notebook's messages.
        self._socket = websocket.create_connection(
            address, timeout=_ANSWER_S, suppress_origin=True, skip_utf8_validation=True
        )
        self._numbers = count(1)
        self.requests: list[str] = []
        self.complaints: list[str] = []
        self._loaded: set[str] = set()
        for domain in ("Page", "Runtime", "Network", "Log"):
            self.call(f"{domain}.enable")
        self.call("Page.setLifecycleEventsEnabled", enabled=True)

    def call(self, method: str, **parameters: Any) -> dict[str, Any]:
        """The answer to one command."""
        number = next(self._numbers)
        self._socket.send(json.dumps({"id": number, "method": method, "params": parameters}))
        while (message := self._next()).get("id") != number:
            pass
        assert "error" not in message, message
        return message["result"]

    def open(self, page: Path | str, width: int) -> None:
        """Show a file or an address in a window of that width, and wait until all of it is loaded."""
        self.look(width)
        loader = self.call("Page.navigate", url=page if isinstance(page, str) else page.as_uri())["loaderId"]
        while loader not in self._loaded:  # the page before may say only now that it is loaded
            self._next()

    def look(self, width: int, theme: str = "light", media: str = "screen", height: int = 900) -> None:
        """The page that is open in a window of another width, in a reader's `light` or `dark` theme, or on paper."""
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)
        self.call(
            "Emulation.setEmulatedMedia", media=media, features=[{"name": "prefers-color-scheme", "value": theme}]
        )

    def value(self, expression: str) -> Any:
        """What a line of JavaScript gives."""
        found = self.call("Runtime.evaluate", expression=expression, returnByValue=True)
        assert "exceptionDetails" not in found, found
        return found["result"].get("value")

    def centre(self, selector: str, across: float = 0.5) -> tuple[float, float]:
        """Scroll to an element; gives its middle, or the point at that share of its width."""
        box = self.value(
            f"(each => (each.scrollIntoView({{block: 'center'}}), each.getBoundingClientRect().toJSON()))"
            f"(document.querySelector({json.dumps(selector)}))"
        )
        return box["x"] + across * box["width"], box["y"] + box["height"] / 2

    def point(self, at: tuple[float, float]) -> None:
        self.call("Input.dispatchMouseEvent", type="mouseMoved", x=at[0], y=at[1])

    def drag(self, begin: tuple[float, float], end: tuple[float, float]) -> None:
        self.point(begin)
        for kind, (x, y) in (("mousePressed", begin), ("mouseMoved", end), ("mouseReleased", end)):
            self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    def click(self, selector: str) -> None:
        at = self.centre(selector)
        self.drag(at, at)

    def press(self, key: str) -> None:
        code = _KEYS[key]
        for kind in ("keyDown", "keyUp"):
            text = "\r" if (kind, key) == ("keyDown", "Enter") else ""  # without it, no button is pressed
            self.call("Input.dispatchKeyEvent", type=kind, key=key, code=key, windowsVirtualKeyCode=code, text=text)

    def type(self, text: str) -> None:
        """Text for the field that has the focus."""
        self.call("Input.insertText", text=text)

    def screenshot(self, file: Path) -> None:
        """What the window shows, as PNG."""
        file.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))

    def _next(self) -> dict[str, Any]:
        message: dict[str, Any] = json.loads(self._socket.recv())
        match message.get("method"):
            case "Page.lifecycleEvent" if message["params"]["name"] == "load":
                self._loaded.add(message["params"]["loaderId"])
            case "Network.requestWillBeSent":
                self.requests.append(message["params"]["request"]["url"])
            case "Runtime.exceptionThrown":
                self.complaints.append(str(message["params"]["exceptionDetails"]))
            case "Log.entryAdded":
                self.complaints.append(str(message["params"]["entry"]))
            case "Runtime.consoleAPICalled" if message["params"]["type"] in ("error", "warning"):
                self.complaints.append(str(message["params"]["args"]))
        return message


@contextlib.contextmanager
def chromium(profile: Path) -> Iterator[Browser]:
    """A browser that keeps its files in this folder."""
    program = pdf.find_browser()
    options = [
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup",  # pages of the address bar: 2 s of CPU to load
        "--hide-scrollbars",
        "--remote-debugging-port=0",
        f"--user-data-dir={profile}",
    ]
    with (profile / "log").open("w+") as log:
        process = subprocess.Popen([program, *options, "about:blank"], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            yield Browser(_tab(process, profile / "DevToolsActivePort"))
        finally:
            process.terminate()
            process.wait(timeout=10)


def _tab(process: subprocess.Popen[bytes], written: Path) -> str:
    """The address of the tab that Chromium opened; it writes its port to a file."""

    def port() -> str:
        assert process.poll() is None, "Chromium ended"
        return written.read_text().split("\n")[0] if written.exists() else ""

    tabs = httpx.get(f"http://127.0.0.1:{wait_until(port, _ANSWER_S, 'Chromium to listen')}/json/list").json()
    return next(tab["webSocketDebuggerUrl"] for tab in tabs if tab["type"] == "page")
