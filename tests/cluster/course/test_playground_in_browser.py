"""The playground, played in a real browser by clicking what its hints ask for."""

import re
import signal
from collections.abc import Iterator

import pytest
from fixtures.browser import Browser
from fixtures.optional_programs import needs
from fixtures.playground_server import served
from fixtures.process_state import is_gone

from benchmarks.diagram_driver import DiagramDriver, control_selector
from labkit.clusters.waiting import wait_until

pytestmark = [pytest.mark.before_release, needs("chromium"), pytest.mark.long, pytest.mark.usefixtures("lab_data")]


def number(words: str) -> int:
    """Return the number of orders in a sentence; 0 if it says "nothing" or "no"."""
    found = re.search(r"([\d,]+)(?: acknowledged)? order|: ([\d,]+)$", words)
    return int((found[1] or found[2]).replace(",", "")) if found else 0


def towards(visitor: DiagramDriver, quest: str) -> Iterator[tuple[str, str]]:
    """Click the suggested button until a quest is done. Yield each button's verb and argument before the click."""
    done, ready = f"[data-quest={quest}].done", "[data-urged]:not([aria-disabled])"
    click = "[one.dataset.quest, one.dataset.verb, one.dataset.argument]"
    for _ in range(20):
        found = wait_until(
            lambda: visitor.evaluate_all(f"{ready}, {done}", click), 90, f"the next step towards {quest}"
        )
        if found[-1][0]:
            return
        _, name, argument = found[0]
        yield name, argument
        button = f"{control_selector(name, argument)}{ready}"
        if at := visitor.locate(button):
            visitor.browser.drag(at, at)
        wait_until(
            lambda button=button: not visitor.evaluate_all(button, "0") or not visitor.text(".hint") or not at, 60, name
        )
    pytest.fail(f"{quest} is not done: {visitor.text('.header')}")


def test_three_playground_tasks_complete_in_the_browser_and_match_the_audit(browser: Browser) -> None:
    with served("--quest", "lose", "--quest", "wait", "--quest", "split") as playground:
        browser.open(str(playground.url), 1360)
        browser.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-reduced-motion", "value": "reduce"}])
        visitor = DiagramDriver(browser)
        visitor.wait_for_text(".story", "pg1 takes the orders")

        price = dots = -1
        for name, server in towards(visitor, "lose"):
            if name == "promote":
                visitor.wait_for_text(".writers .number[data-tone=bad]")  # the last acknowledgements have arrived
                price, dots = (
                    number(visitor.text(f"{control_selector(name, server)} .note")),
                    visitor.count_row_dots(server),
                )
        gone = number(visitor.wait_for_text(".listing b", "gone"))
        assert gone > 0
        assert number(visitor.wait_for_text(".story", "gone")) == gone
        assert abs(price - gone) <= 2
        assert dots == price or 40 <= dots < price
        rows = visitor.evaluate_all(".listing li", "one.textContent")
        assert sum(" bought " in row for row in rows) == min(gone, 40)
        assert "asynchronous" in visitor.text(".moral")
        assert "11_failover" in visitor.evaluate_all(".moral a", "one.href")[0]

        assert ("confirm", "any") in list(towards(visitor, "wait"))
        visitor.wait_for_text(".story", "Every customer waits")
        visitor.wait_for_text(".writers", "customers wait")
        assert visitor.wait_for_text(".writers .number[data-tone=bad]") == "0"

        assert "promote_unfenced" in dict(towards(visitor, "split"))
        visitor.wait_for_text(".story", "Two primaries")
        assert len(visitor.evaluate_all(".card[data-role=rival]", "0")) == 2
        assert visitor.text(".count") == "Quests: 3 of 3"

        # While paused, all figures refer to the same moment.
        visitor.click(".play")
        visitor.wait_for_text(".clock", "ago")
        alone = dict(
            visitor.evaluate_all("[data-role=rival]", "[one.dataset.server, one.querySelector('.holds').textContent]")
        )
        listed = visitor.evaluate_all(".listing b", "one.textContent")
        assert sorted(listed) == [f"Only on {name}: {number(alone[name]):,}" for name in sorted(alone)]
        visitor.click("button.live")

        loser = wait_until(lambda: visitor.evaluate_all("[data-urged]", "one.dataset.argument"), 60, "a hint")[0]
        visitor.click(control_selector("rejoin", loser))
        assert number(visitor.wait_for_text(".story", "gone")) >= number(alone[loser]) > 0
        assert browser.console_errors == []
        browser.open("about:blank", 1360)

        # Closing its terminal ends the playground.
        family = playground.family()
        assert playground.files()
        playground.process.send_signal(signal.SIGHUP)
        assert playground.process.wait(60) == 0
        wait_until(lambda: all(map(is_gone, family)) and not playground.files(), 60, "its processes and files to go")
