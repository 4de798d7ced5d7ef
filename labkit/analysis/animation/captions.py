"""The captions of a server in the animated cluster diagram, for the live playground and for failover replays."""

from labkit._internal.number_formatting import format_quantity
from labkit.analysis.animation.frame import (
    Frame,
    PotentialLoss,
    RichText,
    ServerView,
    TextSpan,
    failure_span,
    success_span,
)


def format_loss(loss: PotentialLoss, noun: str) -> str:
    """Format a potential loss, such as "26 orders lost"."""
    if loss.at_least and loss.at_most is not None:
        if loss.at_most <= loss.rows:
            return format_loss(PotentialLoss(loss.rows), noun)
        return f"{f'{loss.rows:,} to' if loss.rows else 'up to'} {format_quantity(loss.at_most, noun)} lost"
    if not loss.rows:
        return "no loss known" if loss.at_least else "nothing lost"
    return f"{'at least ' if loss.at_least else ''}{format_quantity(loss.rows, noun)} lost"


def describe_promotion_loss(server: ServerView, noun: str) -> RichText:
    """Describe the rows that promoting the server now would lose.

    The text is empty if the loss is unknown, or if the server has buttons: its promote button then shows the loss.
    """
    if server.price is None or server.offers:
        return ()
    text = format_loss(server.price, noun)
    span = failure_span(text) if server.price.rows else text if server.price.at_least else success_span(text)
    return "If it took over now: ", span


def describe_role_and_state(server: ServerView, frame: Frame) -> str:
    """Describe the server's current role and state."""
    role = "primary" if server.role == "primary" else "replica"
    if server.state in ("dead", "starting"):
        return server.state
    faults = (["frozen"] if server.state == "frozen" else []) + (["partitioned"] if server.cut_off else [])
    if faults:
        return ", ".join([role, *faults])
    primaries = [node.name for node in frame.servers if node.role == "primary" and node.state == "up"]
    if server.role == "replica":
        if not server.follows:
            return "no upstream"
        if len(primaries) > 1:
            return f"replica of {server.follows}"
        return f"still follows {server.follows}" if primaries and server.follows not in primaries else role
    return f"primary: takes every {frame.noun}" if len(primaries) == 1 else f"one of {len(primaries)} primaries"


def describe_rows(server: ServerView, frame: Frame) -> RichText:
    """Describe how many of the acknowledged rows the server has or is missing."""
    noun = frame.noun
    if server.alone:
        return failure_span(format_quantity(server.alone, noun)), " only here"
    if server.lacks:
        at_least = "at least " if server.price and server.price.at_least else ""
        if _is_catching_up(server, frame):
            return at_least, TextSpan(format_quantity(server.lacks, noun), "late"), " in flight"
        return at_least, failure_span(format_quantity(server.lacks, noun)), " missing"
    if server.role == "primary" and server.has is not None:
        return (f"{format_quantity(server.has, noun)} acknowledged",)
    if server.lacks is None or (server.price and server.price.at_least):
        return (f"missing {noun}s: not known",)
    return (f"has every {noun}",)


def _is_catching_up(server: ServerView, frame: Frame) -> bool:
    """Return whether replication will still deliver the rows that this server is missing.

    Three conditions must hold:
    - The link to its upstream node works.
    - There is no second primary.
    - If the upstream node is a primary, that primary has all acknowledged rows.
    """
    link_ends = [node for node in frame.servers if node.name in (server.name, server.follows)]
    primaries = [node for node in frame.servers if node.role == "primary" and node.state == "up"]
    other_primaries = [node for node in primaries if node not in link_ends]
    are_ends_reachable = len(link_ends) == 2 and all(node.state == "up" and not node.cut_off for node in link_ends)
    upstream_lacks_rows = any(
        node.lacks for node in link_ends if node.name == server.follows and node.role == "primary"
    )
    return are_ends_reachable and server.wire == "whole" and not other_primaries and not upstream_lacks_rows
