"""The words on a server claim no more than is known."""

from __future__ import annotations

import re
from dataclasses import replace

import made_up_frames as made
import pytest

from labkit.analysis.animation import Price, price_words, spoken
from labkit.analysis.animation.words import holdings


@pytest.mark.parametrize(
    ("price", "words"),
    [
        (Price(0), "nothing lost"),
        (Price(1), "1 row lost"),
        (Price(0, at_least=True), "no loss known"),
        (Price(7448, at_least=True), "at least 7,448 rows lost"),
        (Price(0, at_least=True, at_most=9), "up to 9 rows lost"),
        (Price(3, at_least=True, at_most=9), "3 to 9 rows lost"),
        (Price(0, at_least=True, at_most=0), "nothing lost"),
    ],
)
def test_a_price_says_whether_it_is_a_bound(price: Price, words: str) -> None:
    assert price_words(price, "row") == words


def test_orders_are_on_the_way_only_if_they_can_arrive() -> None:
    running, dead, split = made.running(10), made.dead(11), made.split(20)
    copy = running.servers[1]
    assert re.search("26 orders.*way", spoken(holdings(copy, running)))
    assert spoken(holdings(replace(copy, wire="cut"), running)) == "26 orders missing"
    assert spoken(holdings(dead.servers[1], dead)) == "26 orders missing"
    assert spoken(holdings(replace(split.servers[2], lacks=212), split)) == "212 orders missing"


def test_orders_that_the_primary_has_lost_are_not_on_the_way() -> None:
    running = made.running(10)
    primary, copy, other = running.servers
    lost = replace(running, servers=(replace(primary, lacks=26), copy, other))
    assert spoken(holdings(copy, lost)) == "26 orders missing"
