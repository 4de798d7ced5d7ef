r"""`node.insert` against psql's \copy of a prepared CSV file. `pytest -s` prints the times."""

import time

import numpy as np
import pandas as pd
import pytest

import labkit

ROWS = 1_000_000


@pytest.mark.usefixtures("lab_data")
def test_insert_of_a_million_rows_takes_at_most_twice_as_long_as_psql():
    random = np.random.default_rng(0)
    names = np.array([f"Иванов{number}" for number in range(1000)], dtype=object)
    people = pd.DataFrame({column: random.choice(names, ROWS) for column in ("first_name", "second_name", "city")})
    people = people.assign(id=range(ROWS), born=pd.to_datetime(random.integers(0, 15_000, ROWS), unit="D"))
    as_objects = people.assign(born=people.born.dt.date).astype(dict.fromkeys(people.columns[:3], object))
    with labkit.cluster(replicas=0) as cluster:
        node, file = cluster.primary(), cluster.directory("csv") / "people.csv"
        people.to_csv(file, index=False, header=False)
        # An index would slow both down equally, and hide the client's cost.
        node.sql("CREATE TABLE people (first_name text, second_name text, city text, id bigint, born date)")
        loaders = {
            "psql": lambda: node.run("psql", "-d", node.conninfo(), "-c", rf"\copy people FROM '{file}' CSV"),
            "insert": lambda: node.insert("people", people),
            "insert of Python objects": lambda: node.insert("people", as_objects),
        }
        times_s = {name: [] for name in loaders}
        for name, load in [*loaders.items()] * 3:
            node.sql("TRUNCATE people")
            started = time.perf_counter()
            load()
            times_s[name].append(time.perf_counter() - started)
            assert node.sql("SELECT count(*) FROM people").iloc[0, 0] == ROWS
    print(table := pd.DataFrame(times_s))
    assert table.median().max() <= 2 * table["psql"].median()


@pytest.mark.usefixtures("lab_data")
@pytest.mark.parametrize("dtype", ["category", "string[pyarrow]", "Sparse[object]"])
def test_cpu_time_of_insert_grows_linearly(dtype):
    times_s = []
    with labkit.cluster(replicas=0) as cluster:
        cluster.primary().sql("CREATE UNLOGGED TABLE people (surname text)")
        for rows in (10, 300_000, 3_000_000):  # the first only warms up
            surnames = pd.Categorical.from_codes(np.arange(rows) // 10, [f"name{n}" for n in range(rows // 10)])
            people = pd.DataFrame({"surname": surnames}).astype(dtype)
            started = time.thread_time()
            cluster.primary().insert("people", people)
            times_s.append(time.thread_time() - started)
    print(dtype, times_s[1:])
    assert times_s[2] <= 20 * times_s[1]
