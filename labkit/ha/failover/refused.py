"""Refused: the error of a failover that promotes nobody."""

from __future__ import annotations

from collections.abc import Sequence

from labkit._internal.remedies import Remedy
from labkit.errors import ClusterError
from labkit.ha.failover.candidates import Decision


class Refused(ClusterError):
    """A failover that would lose data, or cannot be done: nothing was promoted. `decision` is the table it rests on."""

    def __init__(
        self, reasons: list[str], decision: Decision | None, *, overridable: bool, remedies: Sequence[Remedy] = ()
    ) -> None:
        self.reasons, self.decision = reasons, decision
        override = Remedy("again", "promotes all the same", accept_data_loss=True)
        helps = [*remedies, override] if overridable else remedies
        super().__init__("nothing was promoted: " + "; ".join(reasons), remedy=helps)
