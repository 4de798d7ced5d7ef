"""The live chart of a running load is labelled, follows time, and stays readable when the load changes."""

import math
import re
from collections import Counter
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from labkit.kit.measuring import live_chart as live
from labkit.kit.measuring.live_view import LiveView
from labkit.loadgen.generator.arrivals import Arrivals, ClosedLoop, OpenLoop, Stage
from labkit.loadgen.generator.live_history import LiveHistory
from labkit.loadgen.generator.live_stats import _LOG_BUCKET_WIDTH, PerSecondStats
from labkit.results.schema import BlockSchedulePosition

USERS = ClosedLoop(1000)


def second(per_s: int, latency_ms: float) -> PerSecondStats:
    return PerSecondStats(ok=per_s, classes=Counter({int(math.log(latency_ms * 1e6) / _LOG_BUCKET_WIDTH): per_s}))


class Load:
    """Feeds blocks to a live view as a run does, and collects the rendered charts."""

    def __init__(self, activity: live.ClusterActivity | None = None) -> None:
        self.pictures: list[Any] = []
        view = LiveView(lambda *_, **__: self, lambda _: activity)
        view.reserve_output()
        self.history = LiveHistory(Path(), view.redraw)
        self.at = 5_000

    def update(self, picture: Any) -> None:
        self.pictures.append(picture)

    def block(self, seconds: list[PerSecondStats], when: Arrivals = USERS, **cell: Any) -> ElementTree.Element:
        names = {"workload": "get-user", "arm": "primary-only", "round": 0} | cell
        self.history.begin_block(BlockSchedulePosition(**names), when, [])
        times = range(self.at, self.at + len(seconds))
        self.history._reader = FakeReader(dict(zip(times, seconds, strict=True)))  # type: ignore[assignment]
        self.history.end_block([])
        self.at += len(seconds) + 1
        return ElementTree.fromstring(self.pictures[-1]._repr_html_())


class FakeReader:
    def __init__(self, seconds: dict[int, PerSecondStats]) -> None:
        self._seconds, self.error_totals = seconds, Counter(LK404=sum(each.errors for each in seconds.values()))

    def read_stats_by_second(self) -> dict[int, PerSecondStats]:
        return self._seconds


def texts(picture: ElementTree.Element) -> list[str]:
    return ["".join(element.itertext()) for element in picture if element.tag.endswith("text")]


def lines(picture: ElementTree.Element) -> list[list[tuple[float, float]]]:
    found = [element.get("points", "") for element in picture if element.tag.endswith("polyline")]
    return [[(float(x), float(y)) for x, y in (point.split(",") for point in line.split())] for line in found]


@pytest.mark.parametrize(
    ("when", "words"),
    [
        (ClosedLoop(1), "1 user"),
        (ClosedLoop(1000), "1,000 users"),
        (ClosedLoop(1, stages=(Stage(1000, 5),)), "1 user, then 1,000"),
        (OpenLoop(3000), "3,000 requests/s offered"),
    ],
)
def test_title_names_workload_round_arm_and_load(when: Arrivals, words: str) -> None:
    picture = Load().block([second(500, 2.0)] * 3, when, arm="replicas-round-robin", round=2)
    assert f"get-user · round 3 · replicas · {words}" in texts(picture)
    assert "500/s, p99 1.99 ms, 0 errors" in texts(picture)


def test_live_chart_title_names_the_phase_and_the_factor_being_changed() -> None:
    load = Load()
    assert texts(load.block([], phase="doubling"))[0] == "get-user · round 1 (doubling) · primary-only · 1,000 users"
    assert "no response yet, 0 errors" in texts(load.block([]))
    for intervention, words in (("nothing", "nothing changed"), ("users halved", "users halved")):
        shown = texts(load.block([], phase="intervention", intervention=intervention))
        assert shown[0].startswith(f"get-user · round 1 (intervention: {words}) · ")


def test_time_axis_starts_with_the_load_and_rounds_do_not_overlap() -> None:
    load = Load()
    for number, arm in enumerate(("primary-only", "replicas-round-robin", "primary-only")):
        picture = load.block([second(1000, 5.0)] * 9, arm=arm, round=number // 2)
    shown = texts(picture)
    assert any("seconds since" in text for text in shown)
    assert shown[-7:-1] == ["0", "5", "10", "15", "20", "25"]
    first, second_, third = lines(picture)[:3]
    assert first[-1][0] < second_[0][0] < second_[-1][0] < third[0][0]
    assert {text.strip() for text in shown if "━" in text} == {"━ primary-only  ━ replicas"}


def test_latency_axis_keeps_a_hundredfold_change_readable() -> None:
    """Latency grows a hundredfold from 1 to 1,000 users. A linear axis would show the first block at zero."""
    load = Load()
    load.block([second(4_000, 0.2)] * 5, ClosedLoop(1), arm="a")
    picture = load.block([second(30_000, 40.0)] * 5, ClosedLoop(1000), arm="a")
    drawn = lines(picture)
    assert len(drawn) == 2 * 3
    few, many = drawn[2][0][1], drawn[3][0][1]  # p50
    assert few - many > 60, "half of the panel apart"
    base = max(y for line in drawn[2:4] for _, y in line)
    assert base - few < 0.9 * live._HEIGHT
    ticks = [text for text in texts(picture) if re.fullmatch(r"[\d.,]+", text)]
    assert {"1", "10", "50"} <= set(ticks)


def test_new_workload_resets_the_vertical_scale() -> None:
    load = Load()
    load.block([second(40_000, 0.5)] * 5)
    picture = load.block([second(90, 300.0)] * 5, workload="search-users")
    assert len(lines(picture)) == 3
    assert "100" in texts(picture)
    assert "50,000" not in texts(picture)
    assert "6" in texts(picture), "the time axis continues"


def test_only_the_last_two_minutes_are_kept() -> None:
    load = Load()
    for number in range(60):
        picture = load.block([second(1000, 5.0)] * 9, round=number)
    assert len(load.history.blocks) <= 13
    assert len(lines(picture)) <= 3 * 13
    assert "580" in texts(picture)
    assert "400" not in texts(picture)


def test_outage_shows_errors_gaps_and_operations_whose_labels_do_not_overlap() -> None:
    cpu = {"<db>": {5000.0: 80.0, 5001.0: 90.0, 5002.0: math.nan, 5003.0: 5.0}}
    load = Load(live.ClusterActivity(5003, cpu, [(10, "kill old"), (5001, "kill <db>"), (5001.01, "start <db>")]))
    picture = load.block([second(500, 2), second(500, 2), PerSecondStats(errors=250, span_s=0.5), second(9, 2500)])
    successes, errors, *others = lines(picture)
    assert errors[2][1] == successes[0][1], "both are 500 a second, on one axis"
    assert len(others) == 3 * 2, "p50, p99 and CPU each have a gap"
    assert any(re.fullmatch(r"9/s, p99 2,\d{3} ms, 250 errors \(HTTP 404\)", text) for text in texts(picture))
    labels = {element.text: element.attrib for element in picture}
    assert float(labels["kill <db>"]["x"]) == successes[1][0]
    assert float(labels["start <db>"]["y"]) - float(labels["kill <db>"]["y"]) >= 12
    assert "kill old" not in labels
    assert any("251 errors" in text for text in texts(load.block([PerSecondStats(errors=1)])))


def test_single_second_is_rendered_as_a_dot() -> None:
    assert all(len(line) == 2 for line in lines(Load().block([second(1000, 5.0)])))
