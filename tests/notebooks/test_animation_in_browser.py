"""The cluster animation in a real browser, with synthetic frames."""

import itertools
import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fixtures import playground_frames as made
from fixtures.browser import Browser
from fixtures.optional_programs import needs

from benchmarks.diagram_driver import DiagramDriver, control_selector
from labkit.analysis.animation import (
    ActionButton,
    ActionStatus,
    Frame,
    LostOrDivergedRows,
    PlaygroundQuest,
    ReplayClip,
    build_animation_script,
    frames_to_json,
    render_replay_html,
)

pytestmark = [pytest.mark.before_release, needs("chromium")]

_MOUNT = """
    var clicks = [], refusal = "";
    var act = async (...click) => (clicks.push(click), refusal);
    var picture = labkitPicture.mount(document.querySelector("main"), {act});
"""


class Watcher(DiagramDriver):
    """A visitor of a live animation whose frames the test supplies."""

    def add(self, *frames: Frame) -> None:
        self.browser.evaluate(f"picture.add({json.dumps(frames_to_json(frames))})")
        self.wait_for_paint()

    @property
    def clicks(self) -> list[list[str]]:
        return list(self.browser.evaluate("clicks"))

    def focus(self, selector: str) -> None:
        self.evaluate_all(selector, "one.focus()")

    def mouse(self, kind: str, at: tuple[float, float] | None) -> None:
        assert at is not None
        self.browser.call("Input.dispatchMouseEvent", type=kind, x=at[0], y=at[1], button="left", clickCount=1)


def opened(browser: Browser, folder: Path, body: str, width: int = 1200) -> None:
    page = folder / "page.html"
    page.write_text(f'<!DOCTYPE html><meta charset="utf-8"><body style="margin: 0">{body}', encoding="utf-8")
    browser.open(page, width)


@pytest.fixture(autouse=True)
def no_complaints(browser: Browser) -> Iterator[None]:
    browser.console_errors.clear()
    browser.requests.clear()
    yield
    assert browser.console_errors == []


@pytest.fixture
def live(browser: Browser, tmp_path: Path) -> Watcher:
    opened(browser, tmp_path, f"<main></main><script>{build_animation_script()}{_MOUNT}</script>")
    return Watcher(browser)


def with_offers(frame: Frame, offers: Sequence[ActionButton]) -> Frame:
    return replace(frame, servers=(replace(frame.servers[0], offers=tuple(offers)), *frame.servers[1:]))


def test_frame_renders_the_same_live_and_after_seeking_back(live: Watcher) -> None:
    def seen() -> tuple[object, ...]:
        return (
            live.text(".story"),
            live.text(".card"),
            live.text(".clients"),
            live.count_row_dots("pg2"),
            live.count_row_dots("pg3"),
        )

    frames = made.failover()
    live.add(*frames[:101])
    first = seen()
    assert first[0].startswith("pg1 is dead")
    assert tuple(first[3:]) == (26, 24)

    live.add(*frames[90:])  # some of them again, as after a lost connection
    assert live.text(".listing b") == "Confirmed, and gone: 26"
    assert live.evaluate_all(".listing li", "one.textContent") == [*made.ORDERS, "and 6 more"]
    live.focus(".track")
    for key in ("PageDown", "PageDown"):
        live.browser.press(key)
        live.wait_for_paint()
    assert seen() == first

    live.add(made.split(21))
    assert seen() == first
    assert "viewing the past" in live.text(".notice")
    live.click(control_selector("promote", "pg2"), anyway=True)
    live.wait_for_text(".notice", "This is the past")
    assert live.clicks == []
    live.click("button.live")
    live.wait_for_text(".story", "Two primaries")
    assert live.evaluate_all(".listing b", "one.textContent") == ["Only on pg1: 212", "Only on pg2: 95"]


def test_focus_survives_redraws_and_never_moves_to_another_action(live: Watcher) -> None:
    def focused() -> str:
        return str(live.browser.evaluate(f"{live.root}.activeElement.ariaLabel"))

    live.add(made.running(1))
    live.focus(control_selector("freeze", "pg3"))
    live.add(replace(made.running(2), doing=ActionStatus("Killing pg2", "pg2")))
    live.browser.press("Enter")
    live.wait_for_text(".notice", "One thing at a time")
    live.add(made.taken_over(3))
    live.browser.press("Enter")
    assert (focused(), live.clicks) == ("freeze: pg3", [["freeze", "pg3"]])

    live.focus(control_selector("freeze", "pg2"))
    live.add(made.running(4))  # its card goes to the other column
    assert focused() == "freeze: pg2"
    live.add(made.dead(5))
    live.browser.press("Enter")
    assert (focused(), len(live.clicks)) == ("pg2", 1)


def test_click_goes_to_the_button_shown_when_the_mouse_was_pressed(live: Watcher) -> None:
    live.browser.evaluate("var clock = 1000; performance.now = () => clock")  # a busy machine must not seem a slow hand
    live.add(made.running(1))
    at = live.locate(control_selector("unplug", "pg1"))
    live.mouse("mousePressed", at)
    live.add(with_offers(made.running(2), [ActionButton("start", "Start it again")]))
    live.mouse("mouseReleased", at)
    assert live.clicks == [["unplug", "pg1"]]

    live.wait_for_text(control_selector("start", "pg1"))
    live.browser.drag(at, at)
    live.wait_for_text(".notice", "just changed")
    assert len(live.clicks) == 1

    live.browser.evaluate("clock += 600; refusal = 'pg1 runs already.'")
    live.browser.drag(at, at)
    live.wait_for_text(".notice", "pg1 runs already.")
    assert live.clicks[1:] == [["start", "pg1"]]


def test_expanded_action_buttons_of_a_server_collapse_only_when_its_fault_ends(live: Watcher) -> None:
    def verbs() -> list[str]:
        return live.evaluate_all("[data-server=pg1] .offer", "one.dataset.verb")

    offers = [ActionButton("thaw", "Thaw it", wide=True), ActionButton("kill", "kill -9", spare=True)]
    live.add(with_offers(made.running(1), offers))
    assert (verbs(), len(live.evaluate_all(".more", "0"))) == (["thaw"], 1)
    live.click(".more")
    live.add(with_offers(made.running(2), offers))
    assert verbs() == ["thaw", "kill"]
    live.click(control_selector("kill", "pg1"))
    assert live.clicks == [["kill", "pg1"]]
    live.add(made.running(3))
    live.add(with_offers(made.running(4), offers))
    assert verbs() == ["thaw"]


def test_screen_reader_gets_button_names_and_events_but_not_counter_updates(live: Watcher) -> None:
    live.add(replace(made.running(1), story=("pg1 has 180 orders.",)))
    live.wait_for_text("[aria-live]", "pg1 has 180 orders. What if pg1 dies")
    nodes = live.browser.call("Accessibility.getFullAXTree")["nodes"]
    buttons = [each["name"]["value"] for each in nodes if each.get("role", {}).get("value") == "button"]
    assert len(set(buttons)) == len(buttons) > 12
    assert "kill -9: pg2" in buttons

    live.browser.evaluate(
        "var later = setTimeout; setTimeout = (f, ms) => later(f, ms > 500 ? 0 : ms)"
    )  # no long waits
    live.add(replace(made.running(2), story=("pg1 has 360 orders.",)))
    live.wait_for_paint()
    assert "180 orders" in live.text("[aria-live]")
    live.add(made.taken_over(3))
    assert "Quest done" in live.wait_for_text("[aria-live]", "pg2 took over")


def test_lease_expiry_and_a_lost_playground_connection_are_shown(live: Watcher) -> None:
    live.wait_for_text(".story", "Waiting")
    live.add(Frame(-100, ("Creating three servers",)))
    assert (live.text(".story"), live.text(".strip")) == ("Creating three servers", "")
    live.add(made.managed(12))
    assert "pg1 6.0 s" in live.text(".lease")
    live.add(made.managed(18.5))
    assert "expired" in live.text(".lease")

    for kind in ("lost", "ended"):
        live.browser.evaluate(f"picture.status('{kind}')")
        live.wait_for_text(".notice", kind)
        live.click(control_selector("kill", "pg2"), anyway=True)
    assert live.clicks == []
    live.browser.drag(live.locate(".track", 0.9), live.locate(".track", 0.1))
    live.wait_for_text(".clock", "3.5 s before the end")
    assert "6.0 s left" in live.text(".lease")


def test_layout_has_no_overlap_or_overflow_from_400_to_1920_px(live: Watcher) -> None:
    def overlap(a: dict[str, Any], b: dict[str, Any]) -> bool:
        sides = (("left", "right"), ("top", "bottom"))
        return all(min(a[end], b[end]) - max(a[begin], b[begin]) > 1 for begin, end in sides)

    live.browser.evaluate("Element.prototype.animate = () => {}")
    few, many = made.recorded(made.dead(0, copies=1)), made.recorded(made.dead(0, copies=5))
    scenes = [made.dead(0), made.taken_over(0), made.split(0), made.managed(12), few, many]
    for time_s, (width, frame) in enumerate(itertools.product((400, 800, 1200, 1920), scenes)):
        live.browser.emulate(width)
        live.add(replace(frame, time_s=time_s))
        parts = ".story, .hint, .card, .clients, .listing, .lease, .switch, .strip, .quests"
        boxes = live.evaluate_all(parts, "({...one.getBoundingClientRect().toJSON(), name: one.className})")
        where = f"{width} px, scene {time_s % len(scenes)}"
        assert [(a["name"], b["name"]) for a, b in itertools.combinations(boxes, 2) if overlap(a, b)] == [], where
        assert all(0 <= box["left"] < box["right"] <= width for box in boxes), where
        assert not any(live.evaluate_all(".card, button", "one.scrollWidth > one.clientWidth + 1")), where


def test_animation_follows_the_theme_and_is_isolated_from_page_styles(live: Watcher) -> None:
    def is_dark() -> bool:
        live.wait_for_paint()
        return int(live.evaluate_all(".picture", "getComputedStyle(one).backgroundColor.match(/\\d+/)[0]")[0]) < 100

    live.add(made.running(1))
    looks = "['color', 'fontSize', 'letterSpacing', 'textTransform'].map(name => getComputedStyle(one)[name])"
    before = live.evaluate_all(".card, button, p", looks)
    loud = "<style>* { color: red !important; font-size: 30px; letter-spacing: 3px; text-transform: uppercase }</style>"
    live.browser.evaluate(f"document.body.insertAdjacentHTML('beforeend', '{loud}<p class=card>mine</p>')")
    assert live.evaluate_all(".card, button, p", looks) == before
    assert live.browser.evaluate("getComputedStyle(document.querySelector('.card')).display") == "block"

    assert not is_dark()
    live.browser.emulate(1200, "dark")
    assert is_dark()
    live.browser.evaluate("document.body.dataset.jpThemeLight = 'true'")
    assert not is_dark()
    live.browser.emulate(1200, "light")
    live.browser.evaluate("document.body.dataset.jpThemeLight = 'false'")
    assert is_dark()


def test_animation_stands_still_when_the_browser_prefers_reduced_motion(live: Watcher) -> None:
    def offsets(frame: Frame) -> set[str]:
        live.add(frame)
        return set(live.evaluate_all(".quick .dots", "one.getAttribute('stroke-dashoffset')"))

    assert len({*offsets(made.running(1)), *offsets(made.running(2)), *offsets(made.running(3))}) > 1
    live.browser.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-reduced-motion", "value": "reduce"}])
    assert len(offsets(made.running(4)) | offsets(made.taken_over(5))) == 1
    assert live.browser.evaluate(f"{live.root}.getAnimations().length") == 0


def test_animation_uses_no_more_memory_after_an_hour_than_after_ten_minutes(live: Watcher) -> None:
    def after(begin: int, end: int) -> tuple[int, int]:
        """Bytes and elements, after each of these minutes has brought the same frames and a mark."""
        live.browser.evaluate(f"""for (let minute = {begin}; minute < {end}; minute++) {{
            frames.forEach((frame, at) => (frame.time_s = 60 * minute + at / 2));
            frames[0].marks = [{{time_s: 60 * minute, sign: "cut", words: "cut"}}];
            picture.add(JSON.stringify(frames));
        }}""")
        live.wait_for_paint()
        live.browser.call("HeapProfiler.collectGarbage")
        return live.browser.call("Runtime.getHeapUsage")["usedSize"], len(live.evaluate_all("*", "0"))

    live.browser.evaluate(f"var frames = {frames_to_json(made.running(at / 2) for at in range(120))}")
    early, late = after(0, 10), after(10, 60)
    assert late[0] - early[0] < 500_000
    assert late[1] == early[1]


def test_failover_animations_work_offline_and_independently_of_each_other(browser: Browser, tmp_path: Path) -> None:
    frames = [made.recorded(each) for each in made.failover()]
    first = render_replay_html([ReplayClip("Trial 1", frames, 12, "As recorded."), ReplayClip("Trial 2", frames, 16)])
    opened(
        browser,
        tmp_path,
        first
        + render_replay_html([ReplayClip("short", frames[138:142])])
        + render_replay_html([ReplayClip("", frames[:1])]),
    )
    one, other, still = (DiagramDriver(browser, number) for number in range(3))
    assert "26 rows lost" in one.text("[data-server=pg2] .forecast")
    assert (one.text(".source"), still.text(".strip")) == ("As recorded.", "")

    other.click(".play")
    other.wait_for_text(".story", "pg2 took over")
    other.wait_for_text(".play", "Play")
    assert one.text(".clock") == "12.00 s"
    one.browser.drag(one.locate(".track"), one.locate(".track", 0.2))
    one.wait_for_text(".story", "pg1 takes the orders")
    one.click(".reels button:last-child")
    one.wait_for_text(".clock", "16.00 s")
    assert browser.requests == [(tmp_path / "page.html").as_uri()]


def test_html_in_frame_text_is_escaped(browser: Browser, tmp_path: Path) -> None:
    odd = """</script><!--<img src="x">&amp;'"""
    frame = made.taken_over(1)
    frame = replace(
        frame,
        story=(odd,),
        servers=(replace(frame.servers[0], name=odd), *frame.servers[1:]),
        audit=(LostOrDivergedRows(odd, 1, (odd,)),),
        quests=(PlaygroundQuest("q", odd, True, odd, odd, " javascript:void 0"),),
    )
    opened(browser, tmp_path, render_replay_html([ReplayClip(odd, [frame], note=odd)] * 2))
    visitor = DiagramDriver(browser)
    for selector in (".story", ".name", ".listing li", ".quest", ".moral a", ".source", ".reels button"):
        assert odd in visitor.evaluate_all(selector, "one.textContent"), selector
    assert visitor.evaluate_all("img, a[href]", "0") == []
