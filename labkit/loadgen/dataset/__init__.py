"""The users table: rows that follow from (users, locale, seed) alone, and the way they get into a cluster."""

from typing import TYPE_CHECKING

import lazy_loader

from labkit.loadgen.dataset.rows import DatasetSpec, Names, copy_text, ids, names

if TYPE_CHECKING:
    from labkit.loadgen.dataset.seeding import find, read_once, remove, seed
else:  # on first use: those who only read runs import the locales from here, and may have no psycopg
    __getattr__, _, _ = lazy_loader.attach(__name__, submod_attrs={"seeding": ["find", "read_once", "remove", "seed"]})

__all__ = ["DatasetSpec", "Names", "copy_text", "find", "ids", "names", "read_once", "remove", "seed"]
