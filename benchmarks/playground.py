"""Measure the playground's CPU usage and click latency: `python -m benchmarks.playground`.

Chromium renders without a GPU here, so its CPU time is an upper bound. `--screenshot docs/playground.png` saves the
manual's screenshot instead.
"""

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

from benchmarks.browser import Browser, launch_chromium
from benchmarks.diagram_driver import DiagramDriver, control_selector

_WIDTH, _HEIGHT = 1200, 750
_BROWSER = "Chromium without a graphics card"
_CLICK_LATENCY_JS = """new Promise((done) => {
    const root = document.querySelector("labkit-picture").shadowRoot;
    const card = root.querySelector("[data-server=pg3]");
    root.addEventListener("click", (event) => {
        const seen = new MutationObserver(() => (seen.disconnect(), done(performance.now() - event.timeStamp)));
        seen.observe(card, { attributeFilter: ["data-state"] });
    }, { once: true });
})"""


@contextlib.contextmanager
def _open_playground(browser: Browser) -> Iterator[tuple[DiagramDriver, psutil.Process]]:
    command = [sys.executable, "-c", "from labkit import cli; cli.main()", "playground", "--no-browser"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            browser.open(process.stdout.readline().split()[-1], _WIDTH)
            browser.emulate(_WIDTH, height=_HEIGHT)
            diagram = DiagramDriver(browser)
            diagram.wait_for_text(".story", "takes the orders")
            yield diagram, psutil.Process(process.pid)
        finally:
            process.terminate()
            process.wait(60)


def _measure_cpu_by_component(playground_process: psutil.Process, seconds: float) -> dict[str, float]:
    """Return each component's CPU usage as a fraction of a core.

    Servers and relays are not child processes. They are found by the playground's pid in their working directory.
    """
    detached = [
        candidate
        for candidate in psutil.process_iter(["cwd"])
        if f"-{playground_process.pid}-" in (candidate.info["cwd"] or "")
    ]
    components = dict.fromkeys(psutil.Process().children(recursive=True), _BROWSER)
    components |= dict.fromkeys([*playground_process.children(recursive=True), *detached], "writers and relays")
    components[playground_process] = "watching and serving"

    def read_cpu_s() -> Counter[str]:
        cpu_s = Counter[str]()
        for process, component in components.items():
            with contextlib.suppress(psutil.NoSuchProcess):
                cpu_s["three servers" if process.name() == "postgres" else component] += sum(process.cpu_times()[:2])
        return cpu_s

    before = read_cpu_s()
    time.sleep(seconds)
    return {
        component: (spent_s - before[component]) / seconds
        for component, spent_s in sorted(read_cpu_s().items(), reverse=True)
    }


def _measure_event_bytes_per_s(url: httpx.URL, seconds: float) -> float:
    with httpx.stream("GET", url.copy_with(path="/events"), trust_env=False) as events:
        lines = (line for line in events.iter_lines() if line.startswith("data: "))
        next(lines)  # skip the first event, which holds the history
        began, received = time.monotonic(), 0
        while time.monotonic() - began < seconds:
            received += len(next(lines))
        return received / (time.monotonic() - began)


def _measure_click_latency_ms(diagram: DiagramDriver, name: str) -> float:
    diagram.browser.evaluate(f"void (delay = {_CLICK_LATENCY_JS})")
    diagram.click(control_selector(name, "pg3"))
    return float(diagram.browser.call("Runtime.evaluate", expression="delay", awaitPromise=True)["result"]["value"])


def _save_screenshot(browser: Browser, file: Path) -> None:
    with _open_playground(browser) as (diagram, _):
        time.sleep(18)  # let the timeline fill
        diagram.click(control_selector("unplug", "pg1"))
        diagram.wait_for_text(".writers .number[data-tone=bad]")
        diagram.wait_for_text(f"{control_selector('promote', 'pg2')}:not([aria-disabled])")
        browser.move_mouse((0, 0))
        browser.screenshot(file)
    with Image.open(file) as image:
        image.convert("RGB").quantize(255, dither=Image.Dither.NONE).save(file, optimize=True)


def _print_measurements(browser: Browser, seconds: float) -> None:
    began = time.monotonic()
    with _open_playground(browser) as (diagram, playground_process):
        rows = {"from the command to the first picture": f"{time.monotonic() - began:.1f} s"}
        delays = [_measure_click_latency_ms(diagram, name) for name in ("freeze", "thaw") * 5]
        rows["from a click to its effect in the picture"] = (
            f"{statistics.median(delays):.0f} ms, at most {max(delays):.0f}"
        )
        url = httpx.URL(browser.evaluate("location.href"))
        rows["the page"] = f"{len(httpx.get(url, trust_env=False).content) / 1e3:.0f} kB"
        rows["its frames"] = f"{_measure_event_bytes_per_s(url, 3.0) / 1e3:.0f} kB a second"
        shares = _measure_cpu_by_component(playground_process, seconds)
        browser.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-reduced-motion", "value": "reduce"}])
        shares["the same with reduced motion"] = _measure_cpu_by_component(playground_process, seconds)[_BROWSER]
    rows |= {f"CPU: {part}": f"{100 * share:.0f} % of a core" for part, share in shares.items()}
    print("| what | measured |", "|---|---|", *(f"| {what} | {figure} |" for what, figure in rows.items()), sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=10, help="duration of each CPU measurement")
    parser.add_argument("--screenshot", type=Path)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, launch_chromium(Path(folder)) as browser:
        if arguments.screenshot:
            _save_screenshot(browser, arguments.screenshot)
        else:
            _print_measurements(browser, arguments.seconds)


if __name__ == "__main__":
    main()
