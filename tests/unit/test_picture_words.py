"""The words on a server claim no more than is known."""

from __future__ import annotations

import re
from dataclasses import replace

import made_up_frames as made
import pytest

from labkit.analysis.animation import PotentialLoss, format_loss, to_plain_text
from labkit.analysis.animation.captions import describe_rows


@pytest.mark.parametrize(
    ("price", "words"),
    [
        (PotentialLoss(0), "nothing lost"),
        (PotentialLoss(1), "1 row lost"),
        (PotentialLoss(0, at_least=True), "no loss known"),
        (PotentialLoss(7448, at_least=True), "at least 7,448 rows lost"),
        (PotentialLoss(0, at_least=True, at_most=9), "up to 9 rows lost"),
        (PotentialLoss(3, at_least=True, at_most=9), "3 to 9 rows lost"),
        (PotentialLoss(0, at_least=True, at_most=0), "nothing lost"),
    ],
)
def test_a_price_says_whether_it_is_a_bound(price: PotentialLoss, words: str) -> None:
    assert format_loss(price, "row") == words


def test_orders_are_on_the_way_only_if_they_can_arrive() -> None:
    running, dead, split = made.running(10), made.dead(11), made.split(20)
    copy = running.servers[1]
    assert re.search("26 orders.*way", to_plain_text(describe_rows(copy, running)))
    assert to_plain_text(describe_rows(replace(copy, wire="cut"), running)) == "26 orders missing"
    assert to_plain_text(describe_rows(dead.servers[1], dead)) == "26 orders missing"
    assert to_plain_text(describe_rows(replace(split.servers[2], lacks=212), split)) == "212 orders missing"


def test_orders_that_the_primary_has_lost_are_not_on_the_way() -> None:
    running = made.running(10)
    primary, copy, other = running.servers
    lost = replace(running, servers=(replace(primary, lacks=26), copy, other))
    assert to_plain_text(describe_rows(copy, lost)) == "26 orders missing"
