"""Who watches the cluster: asks the servers, keeps the book, sends the writers to the primary, and has it audited.

It goes by what it sees, not by what was clicked, so it is right whoever has killed or promoted a server.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Collection, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, replace

from labkit.analysis.animation import Listing, Readers, Writers
from labkit.clusters.node import Node
from labkit.course.playground import auditing
from labkit.course.playground.auditing import Tally
from labkit.course.playground.book import Book
from labkit.course.playground.customers import Customers
from labkit.course.playground.lookout import Glimpse, Lookout
from labkit.course.playground.machines import Machines
from labkit.course.playground.situation import Post, Reckoning, Situation
from labkit.errors import ClusterError

KEPT_ORDERS = 20_000
"""The tables are cut back to so many whenever they have twice as many, and every server has the older ones."""
MOST_ORDERS = 400_000
"""Half an hour with a server away: the writers pause then."""
_ANSWER_S = 0.06
_LATE_KEYS = 30
_CONNECTS_S = 4.0  # a copy on another continent needs seven round trips
_READS_S = 1.5


@dataclass(frozen=True)
class Errand:
    """A verb under way, or a switch being set."""

    verb: str
    target: str
    began_s: float


@dataclass
class _Watched:
    node: Node
    lookout: Lookout
    post: Post
    asked: Future[Glimpse | None] | None = None
    asked_pid: int | None = None
    asked_of: int = 0
    """The orders that were confirmed when it was asked."""
    counted: int = -1
    """The same of its last answer: of later ones it cannot have told."""
    answered_pid: int | None = None
    asked_s: float = 0.0
    heard_s: float = 0.0
    """When the question was asked that it answered last."""
    fed_s: float = 0.0
    """When it last streamed, or could not be expected to."""


class Onlooker:
    """For one thread."""

    def __init__(self, machines: Machines, customers: Customers) -> None:
        self._machines, self._customers, nodes = machines, customers, machines.cluster.nodes
        self._all = {node.name: _Watched(node, Lookout(node, nodes), Post(node.name)) for node in nodes}
        self._book = Book(self._all)
        self._pool = ThreadPoolExecutor(len(nodes) + 2, "labkit-look")
        self._leaders = list(customers.to)
        self._last = self._leaders[0]
        self._reads: deque[tuple[float, str, bool]] = deque()
        self._reckoning: Reckoning | None = None
        self._reckoned_s = self._served_s = self._touched_s = 0.0
        self._served_with: Mapping[str, str] = {}
        self._reign: tuple[str, int | None] | None = None
        """The one primary, and its process, at the last look that found one."""
        self._was_split = self._audit_due = self._died = False
        self._audit: Future[Tally] | None = None
        self._lost: list[int] = []
        self._recovered: list[int] = []

    def look(
        self, time_s: float, switches: Mapping[str, str], errand: Errand | None, *, routes: bool, shuns: Collection[str]
    ) -> Situation:
        """Takes 60 ms at most. Raises LoadError.

        Without `routes` the writers stay where they are. They are not sent to the servers in `shuns`.
        """
        for entry in self._customers.answered():
            self._book.note(entry)
        if errand and errand.target in self._all:
            self._touched_s = errand.began_s
        self._ask_all(time_s, errand)
        returning = errand.target if errand and errand.verb == "rejoin" else ""
        self._find_leaders(returning)
        self._reckon(time_s, switches, errand)
        posts = {name: self._judged(each, time_s, errand) for name, each in self._all.items()}
        primaries = tuple(posts[name] for name in self._leaders or [self._last])
        full = self._keep_small(primaries)
        if routes:
            open_for_orders = [] if full else [p.name for p in primaries if p.state == "up"] or [self._last]
            self._customers.send_to([name for name in open_for_orders if name not in shuns])
        customers = self._customers
        return Situation(
            time_s,
            tuple(posts.values()),
            primaries,
            switches,
            Writers(customers.confirmed, customers.per_s, customers.to, customers.latency_ms, customers.waiting),
            self._readers(time_s, switches, primaries),
            self._machines.manager,
            self._reckoning,
            self._reckoned_s >= self._touched_s,
            self._listings(),
            full,
            returning,
        )

    def has_seen_all(self, since_s: float) -> bool:
        """Whether each server that runs has answered a question that was asked since then."""
        return all(each.heard_s >= since_s for each in self._all.values() if each.post.state in ("up", "starting"))

    def close(self) -> None:
        """The servers have been ended, so nothing hangs on one."""
        self._pool.shutdown(cancel_futures=True)
        for each in self._all.values():
            each.lookout.close()

    # --- the servers ------------------------------------------------------------------------------------------------

    def _ask_all(self, time_s: float, errand: Errand | None) -> None:
        book, cut, fresh = self._book, self._machines.links.are_cut(), []
        for name, each in self._all.items():
            state, pid = self._machines.process(each.node)
            if state == "frozen" and name in cut and errand and errand.verb.startswith("promote"):
                continue  # a failover freezes those that are cut off for its own time
            is_new = state == "up" and pid != each.answered_pid
            each.post = replace(each.post, state="starting" if is_new else state, pid=pid, cut=name in cut)
            if state == "up" and each.asked is None:
                each.asked = self._pool.submit(
                    each.lookout.look, book.newest, book.floor, *book.to_ask(name, _LATE_KEYS)
                )
                each.asked_pid, each.asked_of, each.asked_s = pid, book.confirmed, time_s
                fresh.append(each.asked)
        wait(fresh, _ANSWER_S)
        for name, each in self._all.items():
            if each.asked is not None and each.asked.done():
                seen, each.asked = each.asked.result(), None
                if seen is not None:
                    self._take(name, each, seen, time_s)

    def _take(self, name: str, each: _Watched, seen: Glimpse, time_s: float) -> None:
        book = self._book
        since = book.on[name] & book.confirmed & ~each.asked_of if seen.role == "primary" else 0
        book.on[name] = book.bits(seen.keys) | (since if seen.complete else book.on[name])
        if each.asked_pid != each.post.pid:  # it has died since
            return
        each.counted, each.answered_pid, each.heard_s = each.asked_of, each.asked_pid, each.asked_s
        self._reads.append((time_s, name, seen.sees_newest))
        each.post = replace(
            each.post,
            state="up" if each.post.state == "starting" else each.post.state,
            leads=seen.role == "primary",
            follows=seen.follows,
            streams=seen.streams,
            timeline=seen.timeline,
            wal_lsn=seen.wal_lsn,
            replayed_lsn=seen.replayed_lsn,
        )

    def _find_leaders(self, returning: str) -> None:
        for name, each in self._all.items():
            if name == returning:
                each.post = replace(each.post, leads=False)
            if each.post.leads and name not in self._leaders:
                self._leaders.append(name)
        for name in list(self._leaders):
            each = self._all[name]
            if len(self._leaders) > 1 and each.post.state != "up" and self._machines.is_fenced(each.node):
                each.post = replace(each.post, leads=False)
            if not each.post.leads:
                self._leaders.remove(name)
        self._last = self._leaders[-1] if self._leaders else self._last

    def _judged(self, each: _Watched, time_s: float, errand: Errand | None) -> Post:
        """With what it has and lacks, and whether it follows."""
        post, book, primary = each.post, self._book, self._all[self._last].post
        feeds = primary.leads and primary.reached
        streams = (
            post.streams and post.state == "up" and post.timeline == self._all[post.follows or post.name].post.timeline
        )
        if streams or errand or not (feeds and post.reached):
            each.fed_s = time_s
        astray = post.follows not in (self._leaders or [self._last]) or time_s - each.fed_s > _CONNECTS_S
        astray |= bool(book.on[post.name] & book.gone)
        # While the WAL arrives, an order that was confirmed after the question may well be there.
        among = each.counted if streams and feeds and post.reached else -1
        rivals = [name for name in self._leaders if name != post.name] if post.leads else []
        return replace(
            post,
            streams=streams,
            astray=astray and not post.leads and post.name != self._last and not _is_repointed(post, errand),
            has=book.has(post.name),
            lacks=book.lacks(post.name, among),
            alone=book.only_on(post.name, rivals).bit_count() if rivals else 0,
        )

    def _readers(self, time_s: float, switches: Mapping[str, str], primaries: tuple[Post, ...]) -> Readers:
        while self._reads and self._reads[0][0] < time_s - _READS_S:
            self._reads.popleft()
        leading = {each.name for each in primaries}
        wanted = [name for name in self._all if (name in leading) == (switches["readers"] == "primary")]
        asked = tuple(name for name in wanted if self._all[name].post.state == "up")
        saw = [seen for _, name, seen in self._reads if name in asked]
        return Readers(asked or tuple(wanted), saw.count(False) / len(saw) if saw else None)

    # --- the audit --------------------------------------------------------------------------------------------------

    def _reckon(self, time_s: float, switches: Mapping[str, str], errand: Errand | None) -> None:
        """Audit the one primary when it is a new one, was restarted, has lost its rival, or lacks an order."""
        each = self._all[self._last]
        post, book = each.post, self._book
        self._was_split |= len(self._leaders) > 1
        if len(self._leaders) != 1 or post.state != "up":
            self._died |= post.state == "dead" and not (errand and errand.verb.startswith("promote"))  # not by a fence
            self._audit = None
            self._audit_due = self._reckoning is not None and self._reckoning.lost is None
            return
        if self._reign is not None and (self._was_split or self._reign != (post.name, post.pid)):
            old = self._all[self._reign[0]].post
            began_s = errand.began_s if errand and errand.verb.startswith("promote") else self._served_s
            self._reckoning = Reckoning(
                "split" if self._was_split else "restart" if old is post else "promotion",
                post.name,
                self._served_with,
                old_died=self._died,
                took_s=time_s - began_s,
            )
            self._reckoned_s, self._lost, self._recovered = time_s, [], []
            self._was_split, self._audit_due, self._audit = False, True, None
        self._reign, self._died = (post.name, post.pid), False
        if not post.cut:
            self._served_s, self._served_with = time_s, switches
        if self._audit is not None and self._audit.done():
            done, self._audit = self._audit, None
            with contextlib.suppress(ClusterError):  # it has failed meanwhile; the audit stays due
                self._enter(post.name, done.result())
        # The last answers of an old primary may reach the ledger after the audit has begun.
        if self._audit is None and self._reckoning and (self._audit_due or book.lacks(post.name, each.counted)):
            keys = (book.keys(bits) for bits in (book.standing, book.failed, book.unanswered))
            self._audit = self._pool.submit(auditing.look_up, each.node, *keys)

    def _enter(self, primary: str, found: Tally) -> None:
        assert self._reckoning is not None
        self._book.audited(primary, found.lost, found.present)
        self._lost += found.lost.tolist()
        self._recovered += found.recovered.tolist()
        listings = (
            auditing.listing("Confirmed, and gone", len(self._lost), self._lost[::-1]),
            auditing.listing("Never confirmed, but there", len(self._recovered), self._recovered, "plain"),
        )
        shown = tuple(each for each in listings if each.count)[:1]
        self._reckoning, self._audit_due = replace(self._reckoning, lost=len(self._lost), listings=shown), False

    def _listings(self) -> tuple[Listing, ...]:
        if len(self._leaders) > 1:
            only = {name: self._book.only_on(name, set(self._leaders) - {name}) for name in self._leaders}
            return tuple(
                auditing.listing(f"Only on {name}", bits.bit_count(), self._book.first(bits, auditing.LISTED))
                for name, bits in only.items()
            )
        serves = self._leaders and self._all[self._last].post.reached
        return self._reckoning.listings if self._reckoning and serves else ()

    def _keep_small(self, primaries: tuple[Post, ...]) -> bool:
        """Forget and delete old orders; whether there are too many all the same."""
        book = self._book
        if book.span >= 2 * KEPT_ORDERS and len(primaries) == 1 and self._audit is None and not self._audit_due:
            quiet = all(each.asked is None and each.post.state == "up" for each in self._all.values())
            keys = book.span - KEPT_ORDERS
            if quiet and not any(on & book.gone for on in book.on.values()) and book.forget(keys):
                for each in self._all.values():
                    each.counted >>= keys
                # If it fails, the next one deletes these too.
                self._pool.submit(auditing.prune, self._all[self._last].node, book.floor)
        return book.span >= MOST_ORDERS


def _is_repointed(post: Post, errand: Errand | None) -> bool:
    """Whether a failover under way is about to tell it whom to follow."""
    return errand is not None and errand.verb.startswith("promote") and post.reached
