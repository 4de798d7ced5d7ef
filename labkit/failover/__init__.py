"""The built-in failover: detect a failed primary, choose a replica, fence, promote, and rejoin the old primary.

`steps.py` runs a failover, `rules.py` holds its safety rules, and `readback.py` checks which rows have survived.
Faults are injected by `labkit.clusters.fault_injection`.
"""

from typing import TYPE_CHECKING

import lazy_loader

from labkit.failover.policy import Policy

if TYPE_CHECKING:
    from labkit.failover.steps import FailoverSteps, Refused
else:
    # Import the steps lazily: code that only reads recorded runs imports this package too, and may not have psycopg.
    __getattr__, _, _ = lazy_loader.attach(__name__, submod_attrs={"steps": ["FailoverSteps", "Refused"]})

__all__ = ["FailoverSteps", "Policy", "Refused"]
