"""Synthetic playground frames, for testing the animation without servers."""

from __future__ import annotations

from dataclasses import replace

from labkit.analysis.animation import (
    ActionButton,
    EventMark,
    Frame,
    LeaderLease,
    LostOrDivergedRows,
    OptionSelector,
    PlaygroundQuest,
    PotentialLoss,
    ReaderStats,
    SelectorOption,
    ServerView,
    WriterStats,
    bold_span,
    failure_span,
    format_loss,
)

UNPLUG = ActionButton("unplug", "Pull the plug", "plug")
HARMS = (UNPLUG, ActionButton("kill", "kill -9"), ActionButton("freeze", "freeze"), ActionButton("cut", "cut off"))
REJOIN = ActionButton("rejoin", "Bring it back as a copy", "copy", tone="good", wide=True, urged=True)
ORDERS = tuple(f"{name} bought a winter coat for €147" for name in ("Nia", "Goran", "Fatma", "Ada", "Omar") * 4)
_QUESTS = ("Lose an order", "Kill the primary and lose nothing, across a continent", "Make every customer wait")
_MORAL = "The primary confirmed orders that no copy had yet. The copy that took over had never heard of them."


def _switch(name: str, words: str, *notches: str) -> OptionSelector:
    return OptionSelector(name, words, tuple(SelectorOption(each, each) for each in notches), notches[0])


def _quests(done: int) -> tuple[PlaygroundQuest, ...]:
    return tuple(
        PlaygroundQuest(f"q{at}", words, at < done, _MORAL, "Lesson 11", "11_failover.ipynb")
        for at, words in enumerate(_QUESTS)
    )


def _copy(name: str, lacks: int, follows: str = "pg1") -> ServerView:
    lsn = 0x5091830
    return ServerView(
        name, "replica", "up", False, 1, lsn, lsn, 10783, follows, lacks=lacks, price=PotentialLoss(lacks), offers=HARMS
    )


def running(time_s: float, copies: int = 2) -> Frame:
    """Return a frame in which pg1 takes orders and its replicas lag a little."""
    confirmed, wobble = round(180 * time_s), round(time_s * 10) % 5
    offers = (replace(UNPLUG, tone="bad", urged=True), *HARMS[1:])
    primary = ServerView("pg1", "primary", timeline=1, wal_lsn=0x5091830 + confirmed, has=confirmed, offers=offers)
    others = tuple(_copy(f"pg{2 + at}", 26 - 2 * at + wobble) for at in range(copies))
    return Frame(
        time_s,
        ("pg1 takes the orders. pg2 and pg3 copy them.",),
        ("What if pg1 dies right now? ", bold_span("Pull its plug.")),
        (primary, *others),
        WriterStats(confirmed, 178 + wobble, ("pg1",), 4.2),
        ReaderStats(tuple(each.name for each in others), 0.15),
        switches=(
            _switch("confirm", "An order is confirmed by", "the primary", "primary + any copy", "primary + first copy"),
            _switch("distance", "The copies are in", "the same room", "the same country", "another continent"),
            _switch("readers", "Readers ask", "the copies", "the primary"),
        ),
        quests=_quests(0),
    )


def dead(time_s: float, copies: int = 2) -> Frame:
    """Return a frame after pg1 died at second 10. pg2 lacks 26 orders, and pg3 lacks 24."""
    frame = running(10.0, copies)
    primary, *others = frame.servers

    def offered(copy: ServerView) -> ServerView:
        note = format_loss(PotentialLoss(copy.lacks or 0), "order")
        return replace(
            copy, offers=(ActionButton("promote", f"{copy.name} takes over", "crown", note, "bad", wide=True),)
        )

    return replace(
        frame,
        time_s=time_s,
        story=(failure_span("pg1 is dead. Nobody can order."),),
        hint=("Which copy takes over? What is still on the wire would be lost.",),
        servers=(
            replace(primary, state="dead", offers=(ActionButton("start", "Start it again"),)),
            *map(offered, others),
        ),
        writers=WriterStats(1800, 0, ("pg1",)),
        marks=(EventMark(10.0, "plug", "pg1 loses its power"),),
    )


def taken_over(time_s: float) -> Frame:
    """Return a frame after pg2 was promoted at second 14."""
    frame = running(time_s)
    first = replace(frame.servers[0], state="dead", lacks=694, offers=(REJOIN,))
    return replace(
        frame,
        story=("pg2 took over in 1.0 s. ", failure_span("26 confirmed orders are gone.")),
        hint=("Could that be prevented?",),
        servers=(first, replace(frame.servers[0], name="pg2", timeline=2), _copy("pg3", 0, "pg2")),
        writers=WriterStats(3705, 170, ("pg2",), 6.0),
        readers=ReaderStats(("pg3",), 0.0),
        quests=_quests(1),
        audit=(LostOrDivergedRows("Confirmed, and gone", 26, ORDERS),),
        marks=(EventMark(14.0, "crown", "pg2 takes over"),),
    )


def split(time_s: float) -> Frame:
    """Return a split-brain frame, in which both pg1 and pg2 accept writes."""
    frame = taken_over(time_s)
    _, second, third = frame.servers
    return replace(
        frame,
        story=(failure_span("Two primaries take orders."), " Neither knows what the other one sells."),
        servers=(replace(second, name="pg1", alone=212, offers=(*HARMS, REJOIN)), replace(second, alone=95), third),
        writers=WriterStats(3705, 170, ("pg1", "pg2"), 6.0),
        audit=(LostOrDivergedRows("Only on pg1", 212, ORDERS), LostOrDivergedRows("Only on pg2", 95, ORDERS)),
    )


def managed(time_s: float) -> Frame:
    """Return a frame in which pg1 is dead and its leader lease expires at second 18."""
    frame = dead(time_s)
    servers = (frame.servers[0], *(replace(each, offers=HARMS) for each in frame.servers[1:]))
    return replace(frame, servers=servers, lease=LeaderLease("Patroni", "pg1", max(0.0, 18 - time_s), 10))


def failover() -> list[Frame]:
    """Return the frames of a 20-second failover, at ten frames per second."""
    return [(running if at < 100 else dead if at < 140 else taken_over)(at / 10) for at in range(200)]


def recorded(frame: Frame) -> Frame:
    """Return a frame without the parts that only a live playground has."""
    servers = tuple(replace(each, offers=()) for each in frame.servers)
    return replace(frame, servers=servers, readers=None, switches=(), quests=(), noun="row")
