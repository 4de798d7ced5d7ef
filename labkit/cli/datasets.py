"""`labkit dataset`: create or drop the users table that experiments read."""

import click

from labkit._internal.number_formatting import format_quantity
from labkit.cli.cluster_options import add_cluster_options, require_cluster, reserve_existing_cluster
from labkit.cli.options import as_json_option, print_result


@click.group("dataset")
def dataset_group() -> None:
    """Create or drop the users table that read experiments use."""


@dataset_group.command("seed")
@click.option("--users", default=100_000, show_default=True, help="Number of rows in the table.")
@click.option("--locale", default="en_US", show_default=True, help="Locale of the generated names.")
@add_cluster_options
@as_json_option
def seed_dataset_command(users: int, locale: str, name: str, provider_name: str, as_json: bool) -> None:
    """Create the users table.

    Experiments do this themselves. Missing users are added, and generated users beyond --users or of another locale are
    removed. Your own rows and indexes stay.
    """
    from labkit.loadgen import dataset  # imported late, because it loads numpy

    spec = dataset.DatasetSpec(users, locale)
    with reserve_existing_cluster(name, provider_name) as cluster:
        seeding = dataset.seed(cluster, spec)
    message = f"{format_quantity(users, 'user')} {'already existed' if seeding.already_there else 'seeded'}"
    print_result(as_json, seeding.model_dump(mode="json"), message)


@dataset_group.command("remove")
@add_cluster_options
@as_json_option
def remove_dataset_command(name: str, provider_name: str, as_json: bool) -> None:
    """Drop the tables that seeding created.

    Use this to clean up servers that you attached. labkit marks its tables with a comment, and never drops a table that
    it did not create.
    """
    from labkit.loadgen import dataset

    tables = dataset.drop_seeded_tables(require_cluster(name, provider_name))
    removed = [table for table, was_dropped in tables.items() if was_dropped]
    lines = [f"removed: {', '.join(removed)}"] if removed else []
    lines += [f"kept: {table}, which is not marked as made by labkit" for table in tables if table not in removed]
    rows = [{"table": table, "removed": was_dropped} for table, was_dropped in tables.items()]
    print_result(as_json, rows, *(lines or ["there is nothing to remove"]))
