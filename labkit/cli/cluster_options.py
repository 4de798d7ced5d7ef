"""The options --name and --provider, and the cluster that they select."""

import contextlib
from collections.abc import Callable, Iterator

import click

from labkit._internal.remedies import DEFAULT_PROVIDER, Remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers import PROVIDERS
from labkit.clusters.reservation.cluster_locks import reserve_cluster
from labkit.clusters.reservation.marker_files import mark_as_user_owned
from labkit.errors import BadInput
from labkit.kit import up_down

cluster_name_option = click.option("--name", default="lab", show_default=True, help="Name of the cluster.")
provider_option = click.option(
    "--provider",
    "provider_name",
    type=click.Choice(sorted(PROVIDERS)),
    default=DEFAULT_PROVIDER,
    show_default=True,
    help="The provider that supplies the servers.",
)


def add_cluster_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options --name and --provider to a command."""
    return cluster_name_option(provider_option(command))


def require_cluster(name: str, provider_name: str) -> Cluster:
    """Return the cluster that --name and --provider select. Raises BadInput if it does not exist."""
    cluster = up_down.find_cluster(name, provider=provider_name)
    if cluster is None:
        remedy = Remedy("up", "makes one", name=name, provider=provider_name)
        raise BadInput(f"there is no cluster {name!r} of provider {provider_name}", remedy=remedy)
    return cluster


@contextlib.contextmanager
def reserve_existing_cluster(name: str, provider_name: str) -> Iterator[Cluster]:
    """Reserve a cluster so that no experiment uses it while a command changes it.

    Raises BadInput if the cluster does not exist, and ClusterError if an experiment is using it.
    """
    cluster = require_cluster(name, provider_name)
    with reserve_cluster(cluster.provider, name, even_if_disk_full=True):
        mark_as_user_owned(cluster.provider, name)
        yield cluster
