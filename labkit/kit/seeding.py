"""`labkit.seed`: fill the users table, and prepare for load tests on it."""

import numbers
from collections.abc import Callable

from labkit._internal.progress import Progress
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS
from labkit.errors import BadInput
from labkit.loadgen import dataset
from labkit.loadgen.dataset import DatasetSpec
from labkit.loadgen.dataset.rows import MAX_PRECOMPUTED_USERS
from labkit.loadgen.generator.generator_pool import start_spare_generators
from labkit.results.schema import SeedingStats


def seed(
    cluster: Cluster,
    spec: DatasetSpec | int | None = None,
    progress: Callable[[str, float, str], Progress] = Progress,
    *,
    users: int = 1_000_000,
    locale: str = DatasetSpec.locale,
    seed: int = DatasetSpec.seed,
) -> SeedingStats:
    """Fill the table `users`, which the workloads get-user and search-users read, and wait until all nodes have it.

        labkit.seed(cluster, users=1_000_000)

    Args:
        cluster: from `labkit.up()` or `labkit.cluster()`.
        users: the number of rows.
        locale: the language of the names, such as "ru_RU".
        seed: the seed of the random rows.
        spec: `users`, `locale` and `seed` as a `DatasetSpec`. Without `spec`, the call also warms the nodes' caches and
            the load generator, so that the first load test does not differ from later ones.
        progress: a factory for the progress bars.

    A replica whose WAL replay is paused, or delayed by more than 5 s, is not waited for; a warning names it.
    If seeding is interrupted, the next call completes it.

    Seeding adds the generated rows that the table lacks, as after TRUNCATE, and removes those of a larger size or
    another locale or seed. Your own rows, indexes, constraints and views stay, as do updates of the rows that remain.
    If you have added a column, a trigger or a foreign key that references the table, seeding refuses to remove rows.

    Raises BadInput for an invalid argument, or ClusterError if it refuses, the disk is too small or a server returns an
    error.
    """
    if isinstance(spec, DatasetSpec):
        return dataset.seed(cluster, spec, progress)
    rows = users if spec is None else spec
    if isinstance(rows, bool) or not isinstance(rows, numbers.Real) or rows % 1:
        raise BadInput(f"users: {rows!r} is not a whole number", subject="dataset")
    seeded = dataset.seed(cluster, data := DatasetSpec(int(rows), locale, seed), progress)
    start_spare_generators()
    precompute_user_keys(data, "ids", "names")
    skipped = cluster._find_paused_or_delayed_replicas()
    nodes = [cluster.primary(), *(node for node in cluster.replicas() if node.name not in skipped)]
    dataset.warm_caches(nodes, is_own=PROVIDER_DECLARATIONS[cluster.provider].owns_servers)
    return seeded


def precompute_user_keys(data: DatasetSpec, *columns: str) -> None:
    """Compute and cache the lookup keys of the users table. `columns` may name "ids" and "names".

    This process passes the cached keys to its load generators. Otherwise each generator would compute them before its
    first request, which takes a second for a million users.
    """
    for column in columns if data.users <= MAX_PRECOMPUTED_USERS else ():
        getattr(data, column)
