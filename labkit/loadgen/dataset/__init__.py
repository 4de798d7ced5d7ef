"""The test datasets: the users table, whose rows depend only on (users, locale, seed), and pgbench's tables.

rows.py generates the users without a server, seeding.py loads them into a cluster, and users_table.py tells them from
the user's own rows.
"""

from typing import TYPE_CHECKING

import lazy_loader

from labkit.loadgen.dataset.rows import DatasetSpec, UserNames, generate_copy_text, generate_ids, generate_names

if TYPE_CHECKING:
    from labkit.loadgen.dataset.seeding import drop_seeded_tables, find_seeded_users, seed, warm_caches
else:  # import seeding.py lazily, so that code that only analyses results can get the locales without psycopg
    __getattr__, _, _ = lazy_loader.attach(
        __name__, submod_attrs={"seeding": ["find_seeded_users", "drop_seeded_tables", "seed", "warm_caches"]}
    )

__all__ = [
    "DatasetSpec",
    "UserNames",
    "drop_seeded_tables",
    "find_seeded_users",
    "generate_copy_text",
    "generate_ids",
    "generate_names",
    "seed",
    "warm_caches",
]
