"""Losing a primary and going on: the faults, the steps of a failover, and the way back for the old primary."""

from typing import TYPE_CHECKING

import lazy_loader

from labkit.ha.failover.policy import Policy

if TYPE_CHECKING:
    from labkit.ha.failover.steps import FailoverSteps, Refused
else:  # on first use: those who only read runs import policies and faults from here, and may have no psycopg
    __getattr__, _, _ = lazy_loader.attach(__name__, submod_attrs={"steps": ["FailoverSteps", "Refused"]})

__all__ = ["FailoverSteps", "Policy", "Refused"]
