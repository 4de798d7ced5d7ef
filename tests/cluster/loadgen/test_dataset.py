"""Seeding real servers: the same rows on every node, ready to be measured, all or nothing."""

import psycopg
import pytest

import labkit
from labkit._internal.progress import Progress
from labkit.clusters.queries import table_ownership
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, Declined
from labkit.kit.measuring import user_scripts
from labkit.loadgen import dataset
from labkit.loadgen.dataset import seeding
from labkit.loadgen.generator import write_load
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload

SPEC = dataset.DatasetSpec(users=5_000, locale="ru_RU", seed=11)


def fetch_one(node, query, parameters=None, user="admin"):
    with node.connect(user) as connection:
        return connection.execute(query, parameters).fetchone()


def interrupting(label, after):
    """Return a Progress class that raises KeyboardInterrupt once the bar `label` reaches `after`."""

    class Interrupting(Progress):
        def __enter__(self):
            self.update(0)
            return super().__enter__()

        def update(self, done):
            if self.label == label and done >= after:
                raise KeyboardInterrupt
            super().update(done)

    return Interrupting


@pytest.fixture
def seeded(cluster):
    """The cluster with SPEC's rows, whatever an earlier test did to them."""
    dataset.seed(cluster, SPEC)
    return cluster


def test_every_node_holds_exactly_the_rows_of_the_spec(seeded):
    expected = [line.split("\t") for line in b"".join(dataset.generate_copy_text(SPEC)).decode().splitlines()]
    for node in seeded.nodes:
        with node.connect("app") as connection, connection.cursor().copy("COPY users TO STDOUT") as copy:
            found = [line.split("\t") for line in b"".join(copy).decode().splitlines()]
        assert [[row[0].replace("-", ""), *row[1:]] for row in found] == expected, node.name


def test_seeded_user_ids_can_be_computed_in_sql_from_the_seed_and_row_number(seeded):
    numbered = "SELECT count(*) FROM generate_series(0, %s) i JOIN users ON id = md5('11:' || i)::uuid"
    assert fetch_one(seeded.primary(), numbered, [SPEC.users - 1]) == (SPEC.users,)


@pytest.mark.parametrize("locale", ["ru_RU", "en_US"])
def test_prefix_search_on_both_names_uses_the_index_and_finds_the_matches(cluster, locale):
    spec = dataset.DatasetSpec(20_000, locale, 11)
    dataset.seed(cluster, spec)
    names = dataset.generate_names(spec)
    first, second = (name[:3] + "%" for name in names.get_full_name(4711))
    everybody = (names.get_full_name(i) for i in range(spec.users))
    hits = sum(f.startswith(first[:-1]) and s.startswith(second[:-1]) for f, s in everybody)
    with cluster.replicas()[0].connect("app") as connection:
        search = "SELECT id FROM users WHERE first_name LIKE $1 AND second_name LIKE $2"
        connection.execute("PREPARE search (text, text) AS " + search)

        def execute(prefixes, how=""):
            call = psycopg.sql.SQL(f"{how} EXECUTE search ({{}}, {{}})").format(*prefixes)
            return connection.execute(call).fetchall()

        # From the sixth execution on the server could choose a plan for any prefix, which could not use the index.
        for _ in range(10):
            assert len(execute((first, second))) == hits >= 1
        plan = "\n".join(row[0] for row in execute((first, second), "EXPLAIN"))
        assert "users_names" in plan
        assert "Index Cond" in plan
        misses = zip(names.absent_first[::500], names.absent_second[::500], strict=False)
        assert not any(execute((first + "%", second + "%")) for first, second in misses)


def test_seeded_table_is_vacuumed_and_analyzed(seeded):
    pages = "SELECT relpages, relallvisible FROM pg_class WHERE relname = 'users'"
    relpages, relallvisible = fetch_one(seeded.primary(), pages)
    assert relpages == relallvisible > 0
    pending = (
        "SELECT n_live_tup, n_mod_since_analyze, n_ins_since_vacuum FROM pg_stat_user_tables WHERE relname = 'users'"
    )
    assert fetch_one(seeded.primary(), pending) == (SPEC.users, 0, 0)
    statistics = "SELECT count(*) FROM pg_stats WHERE tablename = 'users'"
    assert [fetch_one(node, statistics) for node in seeded.nodes] == [(7,)] * len(seeded.nodes)


def test_cache_warming_reads_the_table_and_indexes_on_every_node(seeded):
    """Table and indexes are read in full, so that the first round does not compare cold caches with warm ones."""
    seeded.wait_for_catchup(20)
    read = (
        "SELECT seq_tup_read FROM pg_stat_user_tables WHERE relname = 'users' UNION ALL "
        "SELECT idx_tup_read FROM pg_stat_user_indexes WHERE relname = 'users'"
    )

    def counts(node):
        with node.connect() as connection:
            return [row[0] for row in connection.execute(read)]

    seeding_sessions = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SELECT pg_table_size%'"
    wait_until(lambda: fetch_one(seeded.primary(), seeding_sessions) == (0,), 20, "seeding to report its scans")
    before = {node.name: counts(node) for node in seeded.nodes}
    dataset.warm_caches(seeded.nodes)
    for node in seeded.nodes:
        whole = [count + SPEC.users for count in before[node.name]]
        wait_until(lambda node=node, whole=whole: counts(node) == whole, 20, "the counts of what was read", node)


def test_app_role_can_delete_rows_but_not_drop_the_table(seeded):
    with seeded.primary().connect("app", autocommit=False) as connection:
        connection.execute("DELETE FROM users WHERE id = md5('11:0')::uuid")
        connection.rollback()
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            connection.execute("DROP TABLE users")


def test_seeding_twice_is_a_no_op(seeded):
    file = fetch_one(seeded.primary(), "SELECT pg_relation_filenode('users')")
    report = dataset.seed(seeded, SPEC)
    assert report.already_there
    assert report.rows == SPEC.users
    assert report.total_s == 0
    assert fetch_one(seeded.primary(), "SELECT pg_relation_filenode('users')") == file


def test_seeding_with_another_dataset_spec_replaces_the_rows(seeded):
    report = dataset.seed(seeded, dataset.DatasetSpec(100, "en_US", 12))
    assert not report.already_there
    assert min(report.copy_s, report.index_s, report.analyze_s, report.checkpoint_s, report.table_bytes) > 0
    for node in seeded.nodes:
        assert fetch_one(node, "SELECT count(*), count(*) FILTER (WHERE id = md5('12:99')::uuid) FROM users") == (
            100,
            1,
        )


def test_ctrl_c_during_copy_keeps_the_previous_dataset(seeded):
    with pytest.raises(KeyboardInterrupt):
        dataset.seed(seeded, dataset.DatasetSpec(50_000), progress=interrupting("seeding users", 10_000))
    assert fetch_one(seeded.primary(), "SELECT count(*) FROM users") == (SPEC.users,)
    assert dataset.seed(seeded, SPEC).already_there


@pytest.mark.parametrize("label", ["indexing the users", "settling the dataset"])
def test_seeding_interrupted_after_copy_is_repeated(seeded, label):
    other = dataset.DatasetSpec(5000, seed=13)
    with pytest.raises(KeyboardInterrupt):
        dataset.seed(seeded, other, progress=interrupting(label, 0))
    assert not dataset.seed(seeded, other).already_there
    assert fetch_one(seeded.primary(), "SELECT count(*) FROM users") == (5000,)
    assert dataset.seed(seeded, other).already_there


def test_terminated_copy_names_the_node_and_keeps_the_previous_dataset(seeded):
    class Terminating(Progress):
        def update(self, done):
            if done == self.total // 2:
                return
            fetch_one(
                seeded.primary(),
                "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE query LIKE 'COPY users%'",
            )

    with pytest.raises(ClusterError, match=r"interrupted.*seed again") as raised:
        dataset.seed(seeded, dataset.DatasetSpec(50_000, seed=14), progress=Terminating)
    assert raised.value.node == seeded.primary().name
    assert dataset.seed(seeded, SPEC).already_there


def test_seeding_a_locked_table_reports_that_it_is_in_use(seeded, monkeypatch):
    monkeypatch.setattr(seeding, "_LOCK_TIMEOUT", "200ms")
    with seeded.primary().connect("app", autocommit=False) as load:
        load.execute("SELECT count(*) FROM users")
        with pytest.raises(ClusterError, match="in use"):
            dataset.seed(seeded, dataset.DatasetSpec(100))
    assert dataset.seed(seeded, SPEC).already_there


def test_dataset_larger_than_the_free_disk_is_refused_before_seeding(seeded):
    with pytest.raises(ClusterError, match=r"1,000,000,000,000 users on pg1, .* need .* GiB, .* has .* GiB free"):
        dataset.seed(seeded, dataset.DatasetSpec(10**12))
    assert dataset.seed(seeded, SPEC).already_there


def test_user_tables_are_kept_and_unmarked_labkit_tables_are_replaced(seeded):
    with seeded.primary().session() as connection:
        connection.execute("ALTER TABLE users RENAME TO aside; DROP TABLE IF EXISTS appended")
        connection.execute("CREATE TABLE users (email text); CREATE TABLE appended (email text)")
        with pytest.raises(Declined, match="`users` was not"):
            dataset.seed(seeded, SPEC)
        with pytest.raises(Declined, match="`appended` was not"):
            write_load.recreate_append_table(seeded, AppendRowsWorkload())
        connection.execute("DROP TABLE users, appended; ALTER TABLE aside RENAME TO users")
        connection.execute("COMMENT ON TABLE users IS NULL; COMMENT ON TABLE labkit_dataset IS NULL")
        connection.execute(";".join(AppendRowsWorkload().create_table_statements))
    assert not dataset.seed(seeded, dataset.DatasetSpec(users=10)).already_there
    write_load.recreate_append_table(seeded, AppendRowsWorkload())


def test_users_table_in_use_by_another_job_can_be_read_but_not_reseeded_or_removed(seeded):
    with table_ownership.reserve_table([seeded.primary()], "users", SPEC.fingerprint):
        with table_ownership.reserve_table([seeded.primary()], "users", SPEC.fingerprint):
            assert dataset.seed(seeded, SPEC).already_there
        with pytest.raises(Declined, match=r"another job.*users"):
            dataset.seed(seeded, dataset.DatasetSpec(users=10))
        with pytest.raises(Declined, match=r"another job.*users"):
            dataset.drop_seeded_tables(seeded)


def test_users_table_created_by_an_earlier_setup_script_is_replaced(seeded, tmp_path):
    (tmp_path / "own.sql").write_text("DROP TABLE users; CREATE TABLE users (email text);")
    user_scripts.create_tables(str(tmp_path / "own.sql"), seeded)
    assert not dataset.seed(seeded, SPEC).already_there
    assert fetch_one(seeded.primary(), "SELECT count(*) FROM users") == (SPEC.users,)


def test_ctrl_c_cancels_the_scans_that_warm_the_caches(seeded):
    primary, waiting = seeded.primary(), "SELECT count(*) FROM pg_locks WHERE NOT granted AND mode = 'AccessShareLock'"

    def interrupt_during_the_scan():
        yield primary
        wait_until(lambda: fetch_one(primary, waiting) == (1,), 30, "the scan to wait for its lock")
        raise KeyboardInterrupt

    with primary.connect() as locker, locker.transaction():
        locker.execute("LOCK users")
        with pytest.raises(KeyboardInterrupt):
            dataset.warm_caches(interrupt_during_the_scan())
        assert fetch_one(primary, waiting) == (0,)


def record_other_versions(cluster, format_version=1):
    """Make the table look as if an installation with other versions of Faker and numpy had seeded it."""
    fingerprint = f"users 5000, locale ru_RU, seed 11, format {format_version}, faker 24.0.0, numpy 1.26.0"
    fetch_one(cluster.primary(), "UPDATE labkit_dataset SET spec = %s RETURNING 1", [fingerprint])


def test_same_rows_from_other_versions_of_faker_and_numpy_are_kept(seeded):
    record_other_versions(seeded)
    try:
        fetch_one(seeded.primary(), "UPDATE users SET first_name = 'Other' WHERE id = md5('11:7')::uuid RETURNING 1")
        assert seeding.find_seeded_users(seeded.primary()).spec.users == SPEC.users
        assert dataset.seed(seeded, SPEC).already_there
    finally:
        seeding.drop_seeded_tables(seeded)


@pytest.mark.parametrize(
    ("format_version", "change"),
    [
        (1, "UPDATE users SET first_name = 'Other' WHERE id < '40000000000000000000000000000000'"),
        (10, "SELECT"),
    ],
)
def test_other_rows_from_other_versions_are_replaced(seeded, format_version, change):
    record_other_versions(seeded, format_version)
    with seeded.primary().connect() as connection:
        connection.execute(change)
    assert seeding.find_seeded_users(seeded.primary()) is None
    assert not dataset.seed(seeded, SPEC).already_there
    assert fetch_one(seeded.primary(), "SELECT count(*), count(*) FILTER (WHERE first_name = 'Other') FROM users") == (
        SPEC.users,
        0,
    )


ADD_OWN_ROW = "INSERT INTO users VALUES (gen_random_uuid(), 'Own', 'Row', '2000-01-01', '', 'Mine', '')"
COUNT_ROWS = "SELECT count(*), count(*) FILTER (WHERE city = 'Mine') FROM users"
INDEXES = "SELECT array_agg(indexname::text ORDER BY indexname) FROM pg_indexes WHERE tablename = 'users'"


@pytest.fixture
def primary(seeded):
    """The seeded primary, whose users table the test may change in any way."""
    yield seeded.primary()
    seeded.primary().sql("DROP TABLE IF EXISTS users, posts CASCADE")


def test_other_specs_keep_the_rows_and_objects_of_the_user(seeded, primary):
    primary.sql(f"""{ADD_OWN_ROW}; CREATE INDEX own ON users (city); ALTER TABLE users ADD CHECK (city <> '');
        CREATE VIEW cities AS SELECT id, city FROM users GROUP BY id; COMMENT ON TABLE users IS 'mine';
        UPDATE users SET city = 'Mine' WHERE id = md5('11:7')::uuid""")
    for users, locale, own in [(100, "ru_RU", 2), (9000, "ru_RU", 2), (200, "en_US", 1)]:
        spec = dataset.DatasetSpec(users, locale, 11)
        assert not dataset.seed(seeded, spec).already_there
        assert dataset.seed(seeded, spec).already_there
        assert {fetch_one(node, COUNT_ROWS) for node in seeded.nodes} == {(users + 1, own)}
    assert fetch_one(primary, INDEXES) == (["own", "users_names", "users_pkey"],)
    assert fetch_one(primary, "SELECT count(*), obj_description('users'::regclass) FROM cities") == (201, "mine")
    with pytest.raises(psycopg.errors.CheckViolation):
        fetch_one(primary, "UPDATE users SET city = ''")


@pytest.mark.parametrize(
    ("change", "own"),
    [
        ("TRUNCATE users", 0),
        ("DELETE FROM users", 0),
        (f"TRUNCATE users; {ADD_OWN_ROW}", 1),
        (f"DELETE FROM users WHERE id = md5('11:4500')::uuid; {ADD_OWN_ROW}", 1),
        ("CREATE TABLE posts (author uuid REFERENCES users); ALTER TABLE users ADD age int; TRUNCATE users CASCADE", 0),
    ],
)
def test_missing_rows_are_seeded_again(seeded, primary, change, own):
    primary.sql(change)
    assert not dataset.seed(seeded, SPEC).already_there
    assert {fetch_one(node, COUNT_ROWS) for node in seeded.nodes} == {(SPEC.users + own, own)}
    assert fetch_one(primary, INDEXES) == (["users_names", "users_pkey"],)
    assert dataset.seed(seeded, SPEC).already_there


@pytest.mark.parametrize(
    "change", ["TRUNCATE users", f"TRUNCATE users; {ADD_OWN_ROW}", "DELETE FROM users WHERE id::text < '8'"]
)
def test_load_test_refuses_an_emptied_table_until_it_is_seeded_again(seeded, primary, change):
    primary.sql(change)
    with pytest.raises(BadInput, match=r"generated rows; `labkit\.seed"):
        labkit.load_test(seeded, "search-users")
    dataset.seed(seeded, SPEC)
    primary.sql("DELETE FROM users WHERE id::text < '04'")  # one row in 64
    assert seeding.find_seeded_users(primary).spec.users == SPEC.users


@pytest.mark.parametrize(
    ("change", "users", "named"),
    [
        ("DROP biography", 100, "biography"),
        ("DROP biography", 5100, "biography"),
        ("ADD age int NOT NULL DEFAULT 1; ALTER TABLE users ALTER age DROP DEFAULT", 5100, "age"),
        ("ADD CONSTRAINT own CHECK (city = '') NOT VALID", 5100, "own"),
    ],
)
def test_table_that_rejects_the_generated_rows_stays_unchanged(seeded, primary, change, users, named):
    primary.sql(f"ALTER TABLE users {change}")
    other = dataset.DatasetSpec(users, "ru_RU", 11)
    with pytest.raises(Declined, match=rf'(?s)"{named}".*`users=5000`.*another cluster.*`DROP TABLE users CASCADE`'):
        dataset.seed(seeded, other)
    assert fetch_one(primary, INDEXES) == (["users_names", "users_pkey"],)
    assert dataset.seed(seeded, SPEC).already_there
    dataset.warm_caches([primary], is_own=True)
    primary.sql("DROP TABLE users CASCADE")
    dataset.seed(seeded, other)
    assert fetch_one(primary, COUNT_ROWS) == (users, 0)


def test_smaller_size_after_an_interrupted_seeding_removes_its_rows(seeded):
    with pytest.raises(KeyboardInterrupt):
        dataset.seed(seeded, dataset.DatasetSpec(300), progress=interrupting("settling the dataset", 0))
    dataset.seed(seeded, dataset.DatasetSpec(100))
    assert fetch_one(seeded.primary(), COUNT_ROWS) == (100, 0)


@pytest.mark.parametrize(
    ("addition", "named"),
    [
        ("ALTER TABLE users ADD email text", "the column email"),
        ("CREATE TABLE posts (author uuid REFERENCES users ON DELETE CASCADE)", "a foreign key of posts"),
        (
            "CREATE TRIGGER t BEFORE UPDATE ON users FOR ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
            "the trigger t",
        ),
    ],
)
def test_rows_that_objects_of_the_user_depend_on_are_not_removed(seeded, primary, addition, named):
    primary.sql(addition)
    smaller = dataset.DatasetSpec(100, "ru_RU", 11)
    with pytest.raises(Declined, match=rf"(?s)4,900 rows.*{named}.*`users=5000`.*`DROP TABLE users CASCADE`"):
        dataset.seed(seeded, smaller)
    assert dataset.seed(seeded, SPEC).already_there
    dataset.seed(seeded, dataset.DatasetSpec(5100, "ru_RU", 11))
    assert fetch_one(primary, COUNT_ROWS) == (5100, 0)
    primary.sql("DROP TABLE users CASCADE")
    dataset.seed(seeded, smaller)
    assert fetch_one(primary, COUNT_ROWS) == (100, 0)
