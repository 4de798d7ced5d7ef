"""What the playground costs, and how soon a click is seen: `python -m benchmarks.playground`.

Chromium draws without a graphics card here, so its CPU time is an upper bound. `--screenshot docs/playground.png`
saves the picture of the manual instead.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import httpx
import psutil
from PIL import Image

from benchmarks.browser import Browser, chromium
from benchmarks.visitor import Visitor, verb

_WIDTH, _HEIGHT = 1200, 750
_BROWSER = "Chromium without a graphics card"
_DELAY = """new Promise((done) => {
    const root = document.querySelector("labkit-picture").shadowRoot;
    const card = root.querySelector("[data-server=pg3]");
    root.addEventListener("click", (event) => {
        const seen = new MutationObserver(() => (seen.disconnect(), done(performance.now() - event.timeStamp)));
        seen.observe(card, { attributeFilter: ["data-state"] });
    }, { once: true });
})"""


@contextlib.contextmanager
def _playground(browser: Browser) -> Iterator[tuple[Visitor, psutil.Process]]:
    command = [sys.executable, "-c", "from labkit import cli; cli.main()", "playground", "--no-browser"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            browser.open(process.stdout.readline().split()[-1], _WIDTH)
            browser.look(_WIDTH, height=_HEIGHT)
            visitor = Visitor(browser)
            visitor.sees(".story", "takes the orders")
            yield visitor, psutil.Process(process.pid)
        finally:
            process.terminate()
            process.wait(60)


def _shares_of_a_core(own: psutil.Process, seconds: float) -> dict[str, float]:
    """By what they are for. Servers and relays have no parent, but work in a folder with the playground's id."""
    working = [each for each in psutil.process_iter(["cwd"]) if f"-{own.pid}-" in (each.info["cwd"] or "")]
    parts = dict.fromkeys(psutil.Process().children(recursive=True), _BROWSER)
    parts |= dict.fromkeys([*own.children(recursive=True), *working], "writers and relays")
    parts[own] = "watching and serving"

    def used_s() -> Counter[str]:
        used = Counter[str]()
        for process, part in parts.items():
            with contextlib.suppress(psutil.NoSuchProcess):
                used["three servers" if process.name() == "postgres" else part] += sum(process.cpu_times()[:2])
        return used

    before = used_s()
    time.sleep(seconds)
    return {part: (spent_s - before[part]) / seconds for part, spent_s in sorted(used_s().items(), reverse=True)}


def _frames_bytes_per_s(url: httpx.URL, seconds: float) -> float:
    with httpx.stream("GET", url.copy_with(path="/events"), trust_env=False) as events:
        lines = (line for line in events.iter_lines() if line.startswith("data: "))
        next(lines)  # the past
        began, received = time.monotonic(), 0
        while time.monotonic() - began < seconds:
            received += len(next(lines))
        return received / (time.monotonic() - began)


def _delay_ms(visitor: Visitor, name: str) -> float:
    visitor.browser.value(f"void (delay = {_DELAY})")
    visitor.click(verb(name, "pg3"))
    return float(visitor.browser.call("Runtime.evaluate", expression="delay", awaitPromise=True)["result"]["value"])


def _photograph(browser: Browser, file: Path) -> None:
    with _playground(browser) as (visitor, _):
        time.sleep(18)  # for a strip of time that shows something
        visitor.click(verb("unplug", "pg1"))
        visitor.sees(".writers .number[data-tone=bad]")
        visitor.sees(f"{verb('promote', 'pg2')}:not([aria-disabled])")
        browser.point((0, 0))
        browser.screenshot(file)
    with Image.open(file) as whole:
        whole.convert("RGB").quantize(255, dither=Image.Dither.NONE).save(file, optimize=True)


def _measure(browser: Browser, seconds: float) -> None:
    began = time.monotonic()
    with _playground(browser) as (visitor, own):
        rows = {"from the command to the first picture": f"{time.monotonic() - began:.1f} s"}
        delays = [_delay_ms(visitor, name) for name in ("freeze", "thaw") * 5]
        rows["from a click to its effect in the picture"] = (
            f"{statistics.median(delays):.0f} ms, at most {max(delays):.0f}"
        )
        url = httpx.URL(browser.value("location.href"))
        rows["the page"] = f"{len(httpx.get(url, trust_env=False).content) / 1e3:.0f} kB"
        rows["its frames"] = f"{_frames_bytes_per_s(url, 3.0) / 1e3:.0f} kB a second"
        shares = _shares_of_a_core(own, seconds)
        browser.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-reduced-motion", "value": "reduce"}])
        shares["the same with reduced motion"] = _shares_of_a_core(own, seconds)[_BROWSER]
    rows |= {f"CPU: {part}": f"{100 * share:.0f} % of a core" for part, share in shares.items()}
    print("| what | measured |", "|---|---|", *(f"| {what} | {figure} |" for what, figure in rows.items()), sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=10, help="of each measurement of CPU time")
    parser.add_argument("--screenshot", type=Path)
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, chromium(Path(folder)) as browser:
        if asked.screenshot:
            _photograph(browser, asked.screenshot)
        else:
            _measure(browser, asked.seconds)


if __name__ == "__main__":
    main()
