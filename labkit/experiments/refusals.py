"""What an experiment may not do to the cluster that it is asked to use."""

from __future__ import annotations

from labkit.errors import BadInput
from labkit.experiments.server_parameters import OnServers
from labkit.lab import clusters
from labkit.lab.managers.managed_cluster import ManagedCluster
from labkit.remedies import advice


def check_unmanaged(p: OnServers) -> None:
    """Raises BadInput if the experiment takes servers down on a cluster whose manager would bring them up, or promote.

    Any other uses a managed cluster as it is.
    """
    found = clusters.find(p.cluster, provider=p.provider) if p.needs() else None
    if isinstance(found, ManagedCluster):
        needs = ", ".join(p.needs().values())
        reason = f"cluster: {found.title} watches {p.cluster}, and would act when this takes servers down ({needs})"
        raise BadInput(reason, remedy=advice("name another with the parameter `cluster`"))
