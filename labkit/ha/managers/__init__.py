"""Who watches a cluster and promotes: managers that people run, beside labkit's own steps.

`manager` gives one by name; declared.py says what each can be asked for, record.py which cluster has which.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from labkit._internal import names
from labkit.errors import BadInput, ProviderUnavailable
from labkit.ha.managers import record

if TYPE_CHECKING:
    from labkit.ha.managers.embedded_manager import EmbeddedManager
    from labkit.ha.managers.managed_cluster import ManagedCluster

_CLASSES: dict[names.Manager, tuple[str, str]] = {
    "labkit": ("own_steps.manager", "OwnStepsManager"),
    "patroni": ("patroni.manager", "PatroniManager"),
    "pg_auto_failover": ("pg_auto_failover.manager", "PgAutoFailoverManager"),
    "repmgr": ("repmgr.manager", "RepmgrManager"),
}
"""Manager -> its module here, and its class. Only the one that is asked for is loaded."""


def manager(name: str) -> EmbeddedManager[ManagedCluster]:
    """The manager of that name. Raises BadInput naming those that exist."""
    for known, (module, kind) in _CLASSES.items():
        if known == name:
            made: EmbeddedManager[ManagedCluster] = getattr(importlib.import_module(f"{__name__}.{module}"), kind)()
            return made
    raise BadInput(f"there is no manager {name!r}; there are: {', '.join(_CLASSES)}")


def found(name: str) -> ManagedCluster | None:
    """The managed cluster, running or not; None if it has no manager. Raises ClusterError for a damaged record."""
    known = record.read(name)
    return manager(known.manager).find(name) if known else None


def installed() -> dict[names.Manager, str | ProviderUnavailable]:
    """Each manager that can take clusters over -> its installed versions, or what is missing and how to get it."""
    looked: dict[names.Manager, str | ProviderUnavailable] = {}
    for name in _CLASSES:
        try:
            looked[name] = manager(name).check()
        except ProviderUnavailable as error:
            looked[name] = error
    return looked
