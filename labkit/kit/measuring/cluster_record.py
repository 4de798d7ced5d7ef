"""Records a cluster's version, roles, settings and limits in a run."""

from labkit.clusters.cluster import Cluster
from labkit.clusters.queries import connection_reuse, slow_logins
from labkit.clusters.replication import subscriptions
from labkit.clusters.system import host_info
from labkit.kit.measuring.container_limits import read_container_limits
from labkit.kit.measuring.metrics_sampling import read_network_delay_setting
from labkit.kit.parameters.server_parameters import ServerParameters
from labkit.results.checkers.server_settings import DECISIVE_SETTINGS
from labkit.results.schema import PostgresqlInstallation, ServerRoleAndSettings
from labkit.results.store import Run

_RECORDED_SETTINGS = (
    *DECISIVE_SETTINGS,
    "max_connections",
    "wal_level",
    "wal_keep_size",
    "wal_sync_method",
    "hot_standby_feedback",
    "jit",
    "log_error_verbosity",
)


@connection_reuse.reuse_connections()
def record_cluster(run: Run, p: ServerParameters, cluster: Cluster) -> None:
    with slow_logins.wait_for_slow_logins(cluster):
        roles = {**cluster.roles(), **subscriptions.query_kinds(cluster.nodes)}
    run.update(
        provider=p.provider,
        cluster=cluster.name,
        postgresql=PostgresqlInstallation(
            version=cluster.version, binaries=host_info.anonymize_paths(cluster.binaries)
        ),
        nodes=[
            ServerRoleAndSettings(
                name=node.name,
                role=roles.get(node.name),
                settings=(node.settings(_RECORDED_SETTINGS) if roles.get(node.name) and not node.is_standalone else {})
                | read_network_delay_setting(cluster, node.name),
                is_standalone=node.is_standalone,
            )
            for node in cluster.nodes
        ],
    )
    if limits := read_container_limits(cluster, run.record_event):
        run.update(container_limits=limits)
