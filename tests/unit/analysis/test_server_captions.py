"""The captions on a server in the animation claim no more than is known."""

import re
from dataclasses import replace

import pytest
from fixtures import playground_frames as made

from labkit.analysis.animation import PotentialLoss, format_loss, to_plain_text
from labkit.analysis.animation.captions import describe_rows


@pytest.mark.parametrize(
    ("loss", "words"),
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
def test_loss_caption_distinguishes_exact_counts_from_bounds(loss: PotentialLoss, words: str) -> None:
    assert format_loss(loss, "row") == words


def test_animation_labels_rows_as_in_flight_only_if_they_can_still_reach_the_replica() -> None:
    running, dead, split = made.running(10), made.dead(11), made.split(20)
    replica = running.servers[1]
    assert re.search("26 orders.*flight", to_plain_text(describe_rows(replica, running)))
    assert to_plain_text(describe_rows(replace(replica, wire="cut"), running)) == "26 orders missing"
    assert to_plain_text(describe_rows(dead.servers[1], dead)) == "26 orders missing"
    assert to_plain_text(describe_rows(replace(split.servers[2], lacks=212), split)) == "212 orders missing"


def test_animation_labels_rows_lost_by_the_primary_as_missing() -> None:
    running = made.running(10)
    primary, replica, other = running.servers
    lost = replace(running, servers=(replace(primary, lacks=26), replica, other))
    assert to_plain_text(describe_rows(replica, lost)) == "26 orders missing"
