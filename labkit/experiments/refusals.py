"""What an experiment may not do to the cluster that it is asked to use."""

from __future__ import annotations

from labkit._internal.remedies import advice
from labkit.errors import BadInput
from labkit.experiments.server_parameters import OnServers
from labkit.ha import up_down
from labkit.ha.managers.managed_cluster import ManagedCluster


def check_unmanaged(p: OnServers) -> None:
    """Raises BadInput if the experiment takes servers down on a cluster whose manager would bring them up, or promote.

    Any other uses a managed cluster as it is.
    """
    found = up_down.find(p.cluster, provider=p.provider) if p.needs() else None
    if isinstance(found, ManagedCluster):
        needs = ", ".join(p.needs().values())
        reason = f"cluster: {found.title} watches {p.cluster}, and would act when this takes servers down ({needs})"
        raise BadInput(reason, remedy=advice("name another with the parameter `cluster`"))
