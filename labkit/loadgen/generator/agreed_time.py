"""A time on which the local shards of a load agree while it runs, such as the end of its warm-up."""

from multiprocessing.context import BaseContext

NOTICE_NS = 50_000_000
"""A shard proposes a time this far ahead, so that all shards and the metrics sampler learn of it in time."""


class AgreedTime:
    """The latest of the monotonic times that the shards of a load propose."""

    def __init__(self, context: BaseContext, shards: int) -> None:
        self._shards = shards
        self._lock = context.Lock()  # Readers do without the lock, which a killed shard might never release.
        self._proposals, self._latest_ns = context.RawValue("q"), context.RawValue("q")

    def reset(self) -> None:
        """Forget the proposals of the previous load."""
        self._proposals.value = self._latest_ns.value = 0

    def propose(self, time_ns: int) -> None:
        """Record the earliest time that suits one shard. Each shard calls this once."""
        with self._lock:
            self._latest_ns.value = max(self._latest_ns.value, time_ns)
            self._proposals.value += 1

    @property
    def agreed_ns(self) -> int | None:
        """The latest proposal; None until every shard has made one."""
        return int(self._latest_ns.value) if self._proposals.value == self._shards else None
