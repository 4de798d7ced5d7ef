"""The end of a warm-up that lasts until every user has had a response, shared by the local shards of a load."""

from __future__ import annotations

from multiprocessing.context import BaseContext

WARMUP_NOTICE_NS = 50_000_000
"""A warm-up's end is set this far ahead, so that all shards and the metrics sampler learn of it in time."""


class SharedWarmupEnd:
    """The monotonic time at which a load's warm-up ends: the latest of the times that its shards propose."""

    def __init__(self, context: BaseContext, shards: int) -> None:
        self._shards = shards
        self._lock = context.Lock()  # Readers do without the lock, which a killed shard might never release.
        self._proposals, self._latest_ns = context.RawValue("q"), context.RawValue("q")

    def reset(self) -> None:
        """Forget the proposals of the previous load."""
        self._proposals.value = self._latest_ns.value = 0

    def propose(self, end_ns: int) -> None:
        """Record the earliest end that suits one shard. Each shard calls this once."""
        with self._lock:
            self._latest_ns.value = max(self._latest_ns.value, end_ns)
            self._proposals.value += 1

    @property
    def agreed_ns(self) -> int | None:
        """The end of the warm-up; None until every shard has made its proposal."""
        return int(self._latest_ns.value) if self._proposals.value == self._shards else None
