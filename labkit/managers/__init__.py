"""Extra: HA managers, which watch a cluster and fail it over: Patroni, pg_auto_failover, repmgr and labkit's.

Each manager has a subpackage. The modules here hold the shared code: each manager's description and timing presets,
adoption (putting an existing embedded cluster under a manager), and fault injection.

An *agent* is a manager's process on one node. The *DCS* (distributed configuration store; `stores` in parameters) holds
the manager's shared state, as etcd or pg_auto_failover's monitor do. *Relays* (`links` in parameters) are labkit's TCP
proxies between these processes, which can delay or block the traffic.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from labkit._internal import names
from labkit.errors import BadInput, ProviderUnavailable
from labkit.managers import manager_record

if TYPE_CHECKING:
    from labkit.managers.embedded_manager import EmbeddedManager
    from labkit.managers.managed_cluster import ManagedCluster

_MANAGER_CLASSES: dict[names.Manager, tuple[str, str]] = {
    "labkit": ("builtin.manager", "BuiltinManager"),
    "patroni": ("patroni.manager", "PatroniManager"),
    "pg_auto_failover": ("pg_auto_failover.manager", "PgAutoFailoverManager"),
    "repmgr": ("repmgr.manager", "RepmgrManager"),
}
"""Manager name -> its module in this package and its class. Only the requested manager is imported."""


def get_manager(name: str) -> EmbeddedManager[ManagedCluster]:
    """Return the manager of that name. Raises BadInput, listing the valid names."""
    for manager_name, (module, class_name) in _MANAGER_CLASSES.items():
        if manager_name == name:
            manager_class = getattr(importlib.import_module(f"{__name__}.{module}"), class_name)
            instance: EmbeddedManager[ManagedCluster] = manager_class()
            return instance
    raise BadInput(f"there is no manager {name!r}; there are: {', '.join(_MANAGER_CLASSES)}")


def find_managed_cluster(name: str) -> ManagedCluster | None:
    """Return the managed cluster, running or not; None if it has no manager.

    Raises ClusterError if its manager.json is corrupt.
    """
    stored = manager_record.read(name)
    return get_manager(stored.manager).find(name) if stored else None


def report_installed_managers() -> dict[names.Manager, str | ProviderUnavailable]:
    """Return, for each manager, its installed versions or the error that says what is missing and how to get it."""
    versions: dict[names.Manager, str | ProviderUnavailable] = {}
    for name in _MANAGER_CLASSES:
        try:
            versions[name] = get_manager(name).check_installed()
        except ProviderUnavailable as error:
            versions[name] = error
    return versions
