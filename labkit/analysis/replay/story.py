"""What is said of a moment of a recorded failover, and of how its figures are known."""

from __future__ import annotations

from collections.abc import Sequence

from labkit._internal.units import all_of, count
from labkit.analysis.animation import Happening, Phrase, Piece, ServerView, bad, good, spoken, strong
from labkit.analysis.answers.digits import duration
from labkit.analysis.replay.facts import MS, NEVER, Takeover
from labkit.analysis.replay.lacking import Bounds
from labkit.analysis.replay.scene import Tableau


def told(scene: Tableau, servers: Sequence[ServerView], at_ns: int) -> tuple[Phrase, Phrase]:
    """The story and the hint."""
    of, tenure = scene.of, scene.lacking.tenure(at_ns)
    serving = [each.name for each in servers if each.role == "primary" and each.state == "up"]
    doing = next((words for since_ns, words in reversed(of.steps) if since_ns <= at_ns), "")
    if at_ns < of.fault_ns:
        return _before(scene, at_ns)
    if len(serving) > 1:
        loses = [name for name in serving if of.new in serving and name != of.new]
        hint = f"In the end {of.new} stays. What only {all_of(loses)} has is lost." if loses else ""
        return (bad(f"{all_of(serving)} are primaries at the same time."),), (hint,)
    if serving == [of.new] == [of.old] != [tenure.node]:
        lost = _loss(None if of.lost is None else Bounds(of.lost, of.lost))
        return (f"{of.old} is the only primary again. ", lost), (f"{tenure.node} was one for a while.",)
    if tenure is not scene.lacking.tenures[0]:
        when = "after" if of.samples or of.claims or of.promoted_ns else "within"  # else its first row tells
        took = f"{tenure.node} took over {when} {duration((tenure.from_ns - _failed_ns(of)) / MS)}. "
        return (took, _loss(scene.lacking.gone(tenure, at_ns))), (_afterwards(scene, servers, at_ns),)
    if not scene.is_harmed(at_ns) and serving:
        return (f"{of.old} is {'still' if of.harm.state == 'up' else 'again'} the primary.",), (_outcome(of),)
    harm = f"{of.harm.words.format(of.victim)}."
    if not serving or of.harm.cuts == "everything":
        stopped = scene.is_harmed(at_ns) and (of.harm.state != "up" or of.harm.cuts == "everything")
        dead = harm if stopped else "There is no primary."
        return (bad(f"{dead} Nothing can be written."),), (doing or "Which copy takes over?",)
    return (strong(harm),), (doing or f"{of.old} is the primary.",)


def _before(scene: Tableau, at_ns: int) -> tuple[Phrase, Phrase]:
    of = scene.of
    copies = [node for node in of.nodes if node != of.old]
    waits = of.replication.promises if of.replication else None
    if held := [node for node, since_ns in of.held_ns.items() if since_ns <= at_ns]:
        story: Phrase = (strong(f"{all_of(held)} receive{'s' * (len(held) == 1)} nothing any more."),)
        if waits and waits > len(copies) - len(held):
            return story, ("Commits wait for them, so nothing more is confirmed.",)
        return story, (f"{of.old} goes on confirming rows.",)
    story = (
        f"{of.old} takes the rows. {all_of(copies or ['Nobody'])} {'copy' if len(copies) > 1 else 'copies'} them.",
    )
    if waits:
        enough = "one copy" if waits == 1 else f"{waits} copies"
        return story, (f"A row is confirmed once it is on {enough} too ({of.replication}).",)
    return story, ("A row is confirmed without waiting for a copy. " * (waits == 0) + f"What if {of.old} dies now?",)


def _failed_ns(of: Takeover) -> int:
    """An operator acts some time after the signal: then the old primary's last answer counts."""
    if of.harm.sign != "switch" or of.steps or of.old not in of.confirmed:
        return of.fault_ns
    others = [int(rows.done_ns[0]) for node, rows in of.confirmed.items() if node != of.old and len(rows.done_ns)]
    promoted = [claim.from_ns for claim in of.claims if claim.node != of.old]
    before = of.confirmed[of.old].between(of.fault_ns, min(others + promoted, default=NEVER) - 100 * MS).done_ns
    return int(before[-1]) if len(before) else of.fault_ns


def _loss(gone: Bounds | None) -> Piece | str:
    if gone is None or gone.most is None:
        return "What was lost is not known."
    if not gone.most:
        return good("No confirmed row is lost.")
    if not gone.least:
        return f"At most {count(gone.most, 'confirmed row is', 'confirmed rows are')} gone."
    between = "" if gone.is_exact else f"{gone.least:,} to "
    return bad(f"{between}{count(gone.most, 'confirmed row is', 'confirmed rows are')} gone.")


def _afterwards(scene: Tableau, servers: Sequence[ServerView], at_ns: int) -> str:
    of, tenure = scene.of, scene.lacking.tenure(at_ns)
    if any(each.name == of.old and each.follows == tenure.node and each.wire == "whole" for each in servers):
        return f"{of.old} is back, as a copy of {tenure.node}."
    if at_ns >= of.to_ns:
        return "The writers have ended."
    if not tenure.confirmed.by(at_ns):
        return f"{tenure.node} has confirmed no row yet."
    return f"The writers go on with {tenure.node}."


def _outcome(of: Takeover) -> str:
    if of.new not in (None, of.old) or of.lost is None:
        return "Nobody has taken over."
    return f"Nobody took over. {spoken((_loss(Bounds(of.lost, of.lost)),))}"


def happenings(scene: Tableau, zero_ns: int) -> list[Happening]:
    """The marks on the strip of time, in seconds since `zero_ns`."""
    of = scene.of
    found = [Happening(of.fault_ns, of.harm.sign, of.harm.words.format(of.victim))]
    if of.held_ns:
        found.append(Happening(min(of.held_ns.values()), "cut", f"{all_of(of.held_ns)} held back"))
    found += [Happening(each.from_ns, "crown", f"{each.node} takes over") for each in scene.lacking.tenures[1:]]
    if of.healed_ns < NEVER:
        found.append(Happening(of.healed_ns, "start", "The fault is taken away"))
    if of.back_ns < NEVER:
        found.append(Happening(of.back_ns, "copy", f"{of.old} is a copy"))
    marks = (Happening((each.time_s - zero_ns) / 1e9, each.sign, each.words) for each in found)
    return sorted(marks, key=lambda mark: mark.time_s)


def how_known(scene: Tableau) -> str:
    """What stands below the strip."""
    of = scene.of
    if of.samples:
        said = "Each server was asked 20 times a second how far it had come; a range is what that leaves open."
    elif of.missed:
        said = "This run did not record how far each copy had come. While one receives, its figure is a lower bound: "
        said += "the rows that it turned out to lack."
    else:
        said = "This run did not record how far each copy had come, so what it lacked is not known."
    said += " Commits waited, so the copy that has come furthest lacks nothing." * scene.lacking.trusts
    if of.estimated:
        said += " It keeps counts but no single rows, so rates are averages."
    elif of.lost is not None and of.samples:
        said += " What was lost was looked up row by row."
    return said
