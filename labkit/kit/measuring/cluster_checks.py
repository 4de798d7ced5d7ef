"""Refuses a cluster whose HA manager or topology would interfere with an experiment."""

from labkit._internal.remedies import make_text_remedy
from labkit.clusters import providers
from labkit.clusters.cluster import Cluster
from labkit.clusters.replication import topology
from labkit.errors import BadInput, Declined
from labkit.kit import managed_clusters, up_down
from labkit.kit.parameters.server_parameters import ServerParameters


def check_no_ha_manager_interferes(p: ServerParameters) -> None:
    """Raise BadInput if the experiment stops servers on a cluster whose HA manager would restart or promote nodes.

    Experiments that stop no server can use a managed cluster.
    """
    cluster = up_down.find_cluster(p.cluster, provider=p.provider) if p.required_capabilities() else None
    if manager := managed_clusters.get_manager_title(cluster):
        needs = ", ".join(p.required_capabilities().values())
        reason = f"cluster: {manager} manages {p.cluster} and would react when the run stops servers ({needs})"
        raise BadInput(reason, remedy=make_text_remedy("choose another cluster with the parameter `cluster`"))


def check_direct_standbys(cluster: Cluster) -> None:
    """Raise Declined for a cascaded or long-delayed replica, in an experiment that controls replication itself."""
    if not providers.get_provider(cluster.provider).declaration.owns_servers:
        return
    replicas = cluster.replicas()
    for name, upstream in topology.read_upstreams(replicas).items():
        remedy = make_text_remedy(f"`cluster.node({name!r}).repoint(cluster.primary())` ends the cascade")
        reason = f"it streams from {upstream.name}, and this experiment needs every replica to stream from the primary"
        raise Declined(reason, node=name, remedy=remedy)
    for name, cause in cluster._find_paused_or_delayed_replicas(replicas).items():
        remedy = make_text_remedy("choose another cluster with the parameter `cluster`")
        reason = f"{cause.reason}, and this experiment needs every replica to keep up"
        raise Declined(reason, node=name, remedy=[*cause.remedies, remedy])
