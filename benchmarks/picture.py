"""What the playground's page costs a browser, and how soon a click is seen: `python -m benchmarks.picture`.

Chromium draws without a graphics card here, so its CPU time is an upper bound. `--screenshot docs/playground.png`
saves the picture of the manual instead.
"""

from __future__ import annotations

import argparse
import contextlib
import gzip
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
from PIL import Image

from benchmarks.browser import Browser, chromium
from benchmarks.visitor import Visitor, verb
from labkit.picture import script

_WIDTH, _HEIGHT = 1200, 750
_DELAY = """new Promise((done) => {
    const root = document.querySelector("labkit-picture").shadowRoot;
    const card = root.querySelector("[data-server=pg3]");
    root.addEventListener("click", (event) => {
        const seen = new MutationObserver(() => (seen.disconnect(), done(performance.now() - event.timeStamp)));
        seen.observe(card, { attributeFilter: ["data-state"] });
    }, { once: true });
})"""


@contextlib.contextmanager
def _playground(browser: Browser) -> Iterator[Visitor]:
    command = [sys.executable, "-c", "from labkit import cli; cli.main()", "playground", "--no-browser"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            browser.open(process.stdout.readline().split()[-1], _WIDTH)
            browser.look(_WIDTH, height=_HEIGHT)
            visitor = Visitor(browser)
            visitor.sees(".story", "takes the orders")
            yield visitor
        finally:
            process.terminate()
            process.wait(60)


def _share_of_a_core(profile: Path, seconds: float) -> float:
    """Of all processes of the browser with that profile."""
    own = [each for each in psutil.Process().children(recursive=True) if _names(each, profile)]

    def used_s() -> float:
        return float(sum(sum(each.cpu_times()[:2]) for each in own if each.is_running()))

    before = used_s()
    time.sleep(seconds)
    return (used_s() - before) / seconds


def _names(process: psutil.Process, profile: Path) -> bool:
    with contextlib.suppress(psutil.Error):
        return str(profile) in " ".join(process.cmdline())
    return False


def _delay_ms(visitor: Visitor, name: str) -> float:
    visitor.browser.value(f"void (delay = {_DELAY})")
    visitor.click(verb(name, "pg3"))
    return float(visitor.browser.call("Runtime.evaluate", expression="delay", awaitPromise=True)["result"]["value"])


def _photograph(browser: Browser, file: Path) -> None:
    with _playground(browser) as visitor:
        time.sleep(18)  # for a strip of time that shows something
        visitor.click(verb("unplug", "pg1"))
        visitor.sees(".writers .number[data-tone=bad]")
        visitor.sees(f"{verb('promote', 'pg2')}:not([aria-disabled])")
        browser.point((0, 0))
        browser.screenshot(file)
    with Image.open(file) as whole:
        whole.convert("RGB").quantize(255, dither=Image.Dither.NONE).save(file, optimize=True)


def _measure(browser: Browser, profile: Path, seconds: float) -> None:
    code = script().encode()
    print(f"script and style: {len(code) / 1e3:.0f} kB, {len(gzip.compress(code)) / 1e3:.0f} kB compressed")
    with _playground(browser) as visitor:
        delays = [_delay_ms(visitor, name) for name in ("freeze", "thaw") * 5]
        print(
            f"from a click to its effect in the picture: {statistics.median(delays):.0f} ms, at most {max(delays):.0f}"
        )
        for motion, words in (("reduce", "with reduced motion"), ("no-preference", "with moving dots")):
            browser.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-reduced-motion", "value": motion}])
            print(f"browser {words}: {_share_of_a_core(profile, seconds):.0%} of a core")
    visitor.sees(".notice")
    print(f"browser after the end: {_share_of_a_core(profile, seconds):.0%} of a core")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=10, help="of each measurement of CPU time")
    parser.add_argument("--screenshot", type=Path)
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, chromium(Path(folder)) as browser:
        if asked.screenshot:
            _photograph(browser, asked.screenshot)
        else:
            _measure(browser, Path(folder), asked.seconds)


if __name__ == "__main__":
    main()
