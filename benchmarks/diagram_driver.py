"""A browser driver that reads the cluster diagram and clicks its controls with real mouse events."""

import json
from typing import Any

from benchmarks.browser import Browser
from labkit.clusters.waiting import wait_until

_TIMEOUT_S = 60


def control_selector(name: str, argument: str) -> str:
    """Return the CSS selector of a server's button or of a switch position."""
    return f"[data-verb={json.dumps(name)}][data-argument={json.dumps(argument)}]"


class DiagramDriver:
    """Drives the page's cluster diagram with the given index. Selectors apply inside its shadow root."""

    def __init__(self, browser: Browser, number: int = 0) -> None:
        self.browser = browser
        self.root = f"document.querySelectorAll('labkit-picture')[{number}]?.shadowRoot"

    def evaluate_all(self, selector: str, expression: str) -> list[Any]:
        """Evaluate a JavaScript expression for each visible matching element, which the expression calls `one`."""
        elements = f"[...{self.root}?.querySelectorAll({json.dumps(selector)}) ?? []]"
        return list(
            self.browser.evaluate(f"{elements}.filter(one => !one.closest('[hidden]')).map(one => {expression})")
        )

    def text(self, selector: str) -> str:
        return " ".join(self.evaluate_all(selector, "one.textContent"))

    def wait_for_text(self, selector: str, words: str = "") -> str:
        """Wait for a matching element that contains the given text, and return its full text."""

        def find_texts() -> list[str]:
            return [text for text in self.evaluate_all(selector, "one.textContent") if words in text]

        return wait_until(find_texts, _TIMEOUT_S, f"{words!r} in {selector}")[0]

    def locate(self, selector: str, across: float = 0.5) -> tuple[float, float] | None:
        """Scroll to an element and return the point at `across` of its width, or None if it is covered or moving."""
        points = self.evaluate_all(
            selector,
            f"""{{
                one.scrollIntoView({{block: "nearest"}});
                const box = one.getBoundingClientRect();
                const at = [box.x + {across} * box.width, box.y + box.height / 2];
                const gliding = one.closest(".card")?.getAnimations().length;
                return !gliding && one.contains(one.getRootNode().elementFromPoint(...at)) ? at : null;
            }}""",
        )
        return (points[0][0], points[0][1]) if points and points[0] else None

    def click(self, selector: str, *, anyway: bool = False) -> None:
        """Click a button once it is enabled and uncovered. With `anyway`, click it even if it is disabled."""
        selector += "" if anyway else ":not([aria-disabled])"
        at = wait_until(lambda: self.locate(selector), _TIMEOUT_S, f"the button {selector}")
        assert at is not None
        self.browser.drag(at, at)

    def count_row_dots(self, server: str) -> int:
        """Count the rows that are drawn as dots on the broken link to a server."""
        paths = self.evaluate_all(f"[data-to={json.dumps(server)}] .rows", "one.getAttribute('d') ?? ''")
        return "".join(paths).count("M")

    def wait_for_paint(self) -> None:
        """Wait for two animation frames, so that all earlier updates to the diagram are on the screen."""
        two_frames = "new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))"
        self.browser.call("Runtime.evaluate", expression=two_frames, awaitPromise=True)
