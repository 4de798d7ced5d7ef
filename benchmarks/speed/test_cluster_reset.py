"""How long the reset of a temporary cluster takes."""

import contextlib
import time

from cluster.kit.test_temporary import DAMAGES, query
from fixtures.clusters import data_in, folder_for_servers, in_memory

import labkit


def test_a_reset_takes_two_seconds_at_most():
    with folder_for_servers(in_memory()) as folder, data_in(folder), labkit.cluster() as cluster:
        query(cluster.url, "CREATE TABLE orders (n int)")
        cluster.snapshot()
        for damage in DAMAGES:
            with contextlib.ExitStack() as left_open:
                damage(cluster, left_open)
                began = time.monotonic()
                cluster.reset()
                assert time.monotonic() - began <= 2, damage.__name__
