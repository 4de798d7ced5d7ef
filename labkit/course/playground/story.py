"""The sentence that tells what is going on, and the next step towards a whole cluster. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from labkit._internal.units import all_of, count
from labkit.analysis.animation import Phrase, bad, good, strong
from labkit.course.playground import verbs
from labkit.course.playground.customers import WRITERS
from labkit.course.playground.situation import Post, Reckoning, Situation

_ELECTION_S = 10.0


@dataclass(frozen=True)
class Move:
    """A hint, and the click that it speaks of: a verb and a server, or a switch and a value. None: only watch."""

    hint: Phrase
    click: tuple[str, str] | None = None


def story(now: Situation) -> Phrase:
    primary = now.primary
    if now.full:
        return bad("The shop has closed."), " It opens when all three servers have every order."
    if now.is_split:
        return _of_split(now)
    if primary.state != "up":
        who = "Nobody gets an answer." if primary.state == "frozen" else "Nobody can order."
        return (bad(f"{primary.name} is {primary.state}. {who}"),)
    if not primary.leads:
        return (bad("There is no primary. Nobody can order."),)
    if now.reckoning and now.news and not primary.cut:
        return _of_audit(now.reckoning) + ((" ", bad("Every customer waits.")) if now.all_wait else ())
    if now.all_wait:
        missing = "its first copy" if now.following else "a copy"
        return f"{primary.name} gets no answer from {missing}. ", bad("Every customer waits.")
    if primary.cut and now.waits_for_copy:
        return f"{primary.name} is cut off. ", bad("No copy can confirm its orders.")
    if primary.cut:
        return f"{primary.name} is cut off, and ", bad("confirms orders that no copy gets.")
    copies = " ".join(_of_copy(now, each) for each in now.copies)
    if len(now.following) == len(now.copies):
        copies = f"{all_of(each.name for each in now.copies)} copy them."
    return (f"{primary.name} takes the orders. {copies}",)


def _of_copy(now: Situation, copy: Post) -> str:
    if copy.name == now.returning:
        return f"{copy.name} is on its way back."
    if copy.trouble:
        return f"{copy.name} is {copy.trouble}."
    if copy in now.following:
        return f"{copy.name} copies them."
    return f"{copy.name} cannot follow." if copy.astray else f"{copy.name} is connecting."


def _of_split(now: Situation) -> Phrase:
    old, new = now.primaries[0], now.primaries[-1]
    if old.state == new.state == "up":
        if now.waits_for_copy and now.writers.waiting == WRITERS:
            return bad("Two primaries!"), " Every customer waits at one that no copy answers."
        if now.waits_for_copy:
            return bad("Two primaries!"), " Each confirms orders only if a copy follows it."
        return bad("Two primaries!"), f" {old.name} and {new.name} confirm different orders."
    out, other = (old, new) if old.state != "up" else (new, old)
    if other.state != "up":
        return (bad("There are two primaries, and neither answers. Nobody can order."),)
    return f"{other.name} is primary. {out.name} is {out.state}, ", bad("and will come back as a second one.")


def _of_audit(found: Reckoning) -> Phrase:
    what = {
        "promotion": f"{found.primary} took over in {found.took_s:.1f} s. ",
        "restart": f"{found.primary} is back. ",
        "split": f"{found.primary} is the only primary again. ",
    }[found.after]
    if found.lost is None:
        return what, "Every order is being looked up."
    if found.lost:
        return what, bad(f"{count(found.lost, 'confirmed order is', 'confirmed orders are')} gone.")
    return what, good("No confirmed order is lost.")


def repair(now: Situation) -> Move:
    """The next move towards a whole cluster; every situation has one."""
    if now.returning:
        return Move((f"{now.returning} gives up what only it has, and fetches what it has missed.",))
    if now.is_split:
        return _end_split(now)
    if not now.serving:
        return _find_primary(now)
    for copy in now.copies:
        if copy.astray and not verbs.refusal(now, "rejoin", copy.name):
            why = "is dead" if copy.state == "dead" else f"does not follow {now.primary.name}"
            hint = f"{copy.name} {why}. ", strong("Make it a copy.")
            return Move(hint, ("rejoin", copy.name))
        if copy.trouble:
            enough = "A second copy does not stand in for it yet. " if now.following else "One copy is enough. "
            return revive(copy, enough if now.all_wait else f"{copy.name} misses every new order. ")
    return Move(("Watch the copies catch up.",))


def revive(post: Post, why: str) -> Move:
    """Undo what keeps a server from being reached."""
    if post.state == "starting":
        return Move((f"{post.name} is starting, and reads its WAL.",))
    verb = {"dead": "start", "frozen": "thaw", "up": "reconnect"}[post.state]
    return Move((why, strong(f"{verb.capitalize()} {post.name}{' again' * (verb == 'start')}.")), (verb, post.name))


def _find_primary(now: Situation) -> Move:
    old = now.primary
    fresh = [each for each in now.candidates if not each.astray]
    if now.manager and (now.candidates or not old.trouble):
        return _await_manager(now)
    if fresh or (now.candidates and not old.leads):
        best = (fresh or now.candidates)[0]
        if old.state == "dead":
            price = "What is still on the wire would be lost." if old.cut else "Each button shows the price."
            hint: Phrase = ("Which copy takes over? ", price if best.lacks else "Each button shows the price.")
        else:
            undo = "Thaw it" if old.state == "frozen" else "Reconnect it"
            hint = (f"{undo}, or " * bool(old.trouble), strong(f"{'let' if old.trouble else 'Let'} a copy take over."))
        return Move(hint, ("promote", best.name))
    if old.leads:
        return revive(old, "No copy is fit to take over. ")
    return revive(next(each for each in now.copies if each.trouble), "No copy answers. ")


def _await_manager(now: Situation) -> Move:
    old, watch = now.primary, strong("Watch who takes over.")
    away = [each for each in (old, *now.copies) if each.trouble]
    if now.vacant_s > _ELECTION_S and away:
        return revive(away[0], f"{now.manager} finds no copy that is fit to take over. ")
    if now.vacant_s:
        return Move(("Nobody holds the lease. ", watch))
    if old.cut or old.state == "frozen":
        return Move((f"{now.manager} waits until the lease has run out. ", watch))
    return Move((f"{now.manager} is alive, and need not wait for the lease to run out. ", watch))


def _end_split(now: Situation) -> Move:
    old, new = now.primaries[0], now.primaries[-1]
    if now.manager:
        return Move((f"Only one of them holds the lease. {now.manager} will stop the other.",))
    for post in (old, new):
        if not verbs.refusal(now, "rejoin", post.name):
            return Move(("One must give up its orders. ", strong(f"Make {post.name} a copy.")), ("rejoin", post.name))
    return revive(new, "One of them must answer. ")
