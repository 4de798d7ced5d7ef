"""The runner of `promotion-crash`: it damages standby.signal, attempts a promotion, and repairs the replica.

pg_promote() fails with "terminating connection because of crash of another server process" whenever the server cannot
delete standby.signal at the end of recovery. The replica then shuts down.
"""

import contextlib
import re
from collections.abc import Iterator
from dataclasses import dataclass

import psycopg

from labkit._internal.number_formatting import format_quantity
from labkit._internal.progress import Progress
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.capabilities import SupportsFileDamage, SupportsOfflineFileAccess
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.replication import promotion
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError
from labkit.experiments.promotion_crash.parameters import CAUSES, PromotionCrash
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.kit.measuring.run_setup import run_on_fresh_clusters
from labkit.results.schema import PromotionAttemptBlock, TamperingCause
from labkit.results.store import Run

# Images of Debian 13, such as postgres:18, have perl but no chattr. The numbers are Linux's FS_IOC_GETFLAGS,
# FS_IMMUTABLE_FL and FS_IOC_SETFLAGS.
_CHATTR = r"""
if [ -d /proc/self ] && ! command -v chattr >/dev/null && command -v perl >/dev/null; then
    perl -e '
        $buffer = pack("i", 0);
        open(FILE, "<", "standby.signal") and ioctl(FILE, 0x80086601, $buffer) or die "standby.signal: $!\n";
        $flags = unpack("i", $buffer);
        $buffer = pack("i", $ARGV[0] eq "+i" ? $flags | 0x10 : $flags & ~0x10);
        ioctl(FILE, 0x40086602, $buffer) or die "cannot set the flags of standby.signal: $!\n";
    ' -- "$change"
else
    chattr "$change" standby.signal
fi
"""
_DAMAGE_COMMANDS: dict[TamperingCause, tuple[str, str]] = {
    # Each value holds two shell commands. The first does the damage; the second undoes it, even after a server crash.
    "deleted": ("rm standby.signal", ""),
    "mounted": (
        "touch ../mounted.signal; chown {owner} ../mounted.signal; mount --bind ../mounted.signal standby.signal",
        'if grep -qF "$PWD/standby.signal" /proc/self/mountinfo; then umount --lazy standby.signal; fi\n'
        "rm -f ../mounted.signal",
    ),
    "immutable": (f"change=+i{_CHATTR}", f"change=-i{_CHATTR}"),
    # With the sticky bit, only the owner of the file or of the directory may delete the file, so give both to root.
    # PostgreSQL would not start in a data directory that root owns, but a running server continues.
    # Run chmod before chown, so that the server keeps access through its group. Otherwise the server exits with
    # "PANIC: could not open file pg_wal/…: Permission denied".
    "sticky": ("chmod 1770 .; chown 0 standby.signal .", "chown {owner} .; chmod 700 .; rm -f standby.signal"),
    "unwritable": ("chmod 500 .", "chmod 700 ."),
    "foreign": ("chown 0 standby.signal", ""),
}


def promotion_crash(parameters: PromotionCrash) -> Run:
    """Run pg_promote() on a new cluster for each state of standby.signal.

    If a state cannot be created, for example without root, record the reason. With `run_id`, return the recorded run
    instead. Raises LabkitError.
    """
    p = parameters
    if p.run_id:
        return open_recorded_run(p)
    activity = f"promoting in {format_quantity(len(p.causes), 'set-up')}, each on new servers"
    bar = Progress(activity, len(p.causes), "set-ups", about_s=3 * len(p.causes))
    with run_on_fresh_clusters(p) as (run, recreate_cluster), bar:
        run.update(planned=dict.fromkeys(p.causes, 1))
        for number, cause in enumerate(p.causes):
            run.record_blocks(_test_crash_cause(number, cause, recreate_cluster(1)))
            bar.update(number + 1)
    return run


def _test_crash_cause(number: int, cause: TamperingCause, cluster: Cluster) -> PromotionAttemptBlock:
    replica = cluster.replicas()[0]
    try:
        with temporarily_damage_standby_signal(replica, cause):
            with replica.session() as connection:
                warnings = [f"{replica.name}: {problem}" for problem in promotion.find_preflight_problems(connection)]
            # When the preflight check succeeds, it replaces standby.signal with an ordinary file. So damage the file
            # again.
            if not warnings:
                damage_standby_signal(replica, cause)
            result = attempt_promotion(replica)
            alive = replica.control.running()
    except CannotDamageStandbySignal as reason:
        return PromotionAttemptBlock(block=number, cause=cause, tried=False, reason=str(reason))
    block = PromotionAttemptBlock(
        block=number,
        cause=cause,
        tried=True,
        preflight=warnings,
        promoted=result.promoted,
        survived=alive,
        client=result.client,
        log=list(result.log),
    )
    return block if result.promoted else block.with_changes(repaired=_restart_and_promote(replica))


def _restart_and_promote(replica: Node) -> str:
    """Restart and promote the replica, and return its final role."""
    start_as_replica(replica)
    replica.promote()
    return replica.role()


def start_as_replica(replica: Node) -> None:
    """Put an ordinary standby.signal back, and start the server. Raises ClusterError, WaitTimeout."""
    assert isinstance(replica.control, SupportsOfflineFileAccess)
    replica.control.write_file("standby.signal", "")
    replica.control.start()
    replica._wait_ready(60)


class CannotDamageStandbySignal(Exception):
    """This machine or user is not permitted to damage standby.signal in the requested way."""


@contextlib.contextmanager
def temporarily_damage_standby_signal(replica: Node, cause: TamperingCause) -> Iterator[None]:
    """Damage the replica's standby.signal as `cause` says, and undo the damage when the with-block ends.

    Raises BadInput if `cause` is unknown or the data directory is inaccessible, CannotDamageStandbySignal if the damage
    cannot be applied, or ClusterError if it cannot be undone.
    """
    if cause not in CAUSES:
        raise BadInput(f"cause: {cause!r} is not among {', '.join(CAUSES)}")
    if not isinstance(replica.control, SupportsFileDamage):
        remedy = make_text_remedy("use provider embedded or docker")
        raise BadInput(f"{replica.name}: labkit cannot access its data directory", remedy=remedy)
    try:
        damage_standby_signal(replica, cause)
    except ClusterError as error:
        with contextlib.suppress(ClusterError):  # The damage may have been applied in part.
            _undo_damage(replica, cause)
        raise CannotDamageStandbySignal(error.reason) from error
    try:
        yield
    finally:
        _undo_damage(replica, cause)


def damage_standby_signal(replica: Node, cause: TamperingCause) -> None:
    """Put standby.signal into the state that `cause` names. Raises ClusterError."""
    assert isinstance(replica.control, SupportsFileDamage)
    replica.control.run_shell_script(_DAMAGE_COMMANDS[cause][0].format(owner=replica.control.owner_uid))


def _undo_damage(replica: Node, cause: TamperingCause) -> None:
    assert isinstance(replica.control, SupportsFileDamage)
    replica.control.run_shell_script(_DAMAGE_COMMANDS[cause][1].format(owner=replica.control.owner_uid))


@dataclass(frozen=True)
class PromotionResult:
    """The result of one pg_promote(): the output that psql would print, and the relevant server log lines."""

    promoted: bool
    client: str
    log: tuple[str, ...]


def attempt_promotion(node: Node, deadline_s: float = 30.0) -> PromotionResult:
    """Run SELECT pg_promote() without any checks, and return the result even if it crashes. Raises WaitTimeout."""
    output: list[str] = []
    before = node.control.log_tail(5000).splitlines()
    with node.connect() as connection:
        connection.add_notice_handler(lambda notice: output.append(_format_like_psql(notice)))
        try:
            row = connection.execute("SELECT pg_promote(true, %s)", (max(1, round(deadline_s)),)).fetchone()
            output.append(f" pg_promote \n------------\n {'t' if row and row[0] else 'f'}")
            promoted = sql.read_role(connection) == "primary"
        except psycopg.OperationalError as error:
            # Remove psycopg's prefix, to match what psql prints for a lost connection.
            output.append(str(error).removeprefix("consuming input failed: ").strip())
            promoted = False
        except psycopg.Error as error:
            output.append(f"{error.diag.severity}:  {error.diag.message_primary}")
            promoted = False
    if not promoted and any("server closed the connection" in line for line in output):
        wait_until(lambda: not node.control.running(), deadline_s, "the server to exit after the crash", node)
    new_lines = node.control.log_tail(5000).splitlines()[len(before) :]
    relevant = tuple(line for line in new_lines if re.search(r"FATAL|ERROR|PANIC|standby\.signal|promot", line))
    return PromotionResult(promoted, "\n".join(output), relevant)


def _format_like_psql(notice: psycopg.errors.Diagnostic) -> str:
    lines = [f"{notice.severity}:  {notice.message_primary}"]
    lines += [f"DETAIL:  {notice.message_detail}"] if notice.message_detail else []
    lines += [f"HINT:  {notice.message_hint}"] if notice.message_hint else []
    return "\n".join(lines)
