"""Somebody in front of a picture of a cluster, who reads it and clicks with a real pointer."""

from __future__ import annotations

import json
from typing import Any

from benchmarks.browser import Browser
from labkit.clusters.waiting import wait_until

_PATIENCE_S = 60


def verb(name: str, argument: str) -> str:
    """The selector of a server's button, or of a switch's notch."""
    return f"[data-verb={json.dumps(name)}][data-argument={json.dumps(argument)}]"


class Visitor:
    """Of the page's picture with that number. Selectors are those within the picture."""

    def __init__(self, browser: Browser, number: int = 0) -> None:
        self.browser = browser
        self.root = f"document.querySelectorAll('labkit-picture')[{number}]?.shadowRoot"

    def each(self, selector: str, expression: str) -> list[Any]:
        """What an expression of `one` gives for each element that is shown."""
        found = f"[...{self.root}?.querySelectorAll({json.dumps(selector)}) ?? []]"
        return list(self.browser.value(f"{found}.filter(one => !one.closest('[hidden]')).map(one => {expression})"))

    def text(self, selector: str) -> str:
        return " ".join(self.each(selector, "one.textContent"))

    def sees(self, selector: str, words: str = "") -> str:
        """Wait for an element that has the words; gives its text."""

        def found() -> list[str]:
            return [each for each in self.each(selector, "one.textContent") if words in each]

        return wait_until(found, _PATIENCE_S, f"{words!r} in {selector}")[0]

    def spot(self, selector: str, across: float = 0.5) -> tuple[float, float] | None:
        """Scroll to an element; gives the point at that share of its width, unless it is covered or still gliding."""
        spots = self.each(
            selector,
            f"""{{
                one.scrollIntoView({{block: "nearest"}});
                const box = one.getBoundingClientRect();
                const at = [box.x + {across} * box.width, box.y + box.height / 2];
                const gliding = one.closest(".card")?.getAnimations().length;
                return !gliding && one.contains(one.getRootNode().elementFromPoint(...at)) ? at : null;
            }}""",
        )
        return (spots[0][0], spots[0][1]) if spots and spots[0] else None

    def click(self, selector: str, *, anyway: bool = False) -> None:
        """As soon as the button takes a click, or `anyway`, as soon as it can be reached."""
        selector += "" if anyway else ":not([aria-disabled])"
        at = wait_until(lambda: self.spot(selector), _PATIENCE_S, f"the button {selector}")
        assert at is not None
        self.browser.drag(at, at)

    def dots(self, server: str) -> int:
        """The rows that are drawn on the broken wire to a server."""
        paths = self.each(f"[data-to={json.dumps(server)}] .rows", "one.getAttribute('d') ?? ''")
        return "".join(paths).count("M")

    def drawn(self) -> None:
        """Wait until the browser has painted twice: what was handed to the picture before is on the screen then."""
        twice = "new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))"
        self.browser.call("Runtime.evaluate", expression=twice, awaitPromise=True)
