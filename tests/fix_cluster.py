"""Real servers for tests: one cluster that all of them share, and clusters that a test may damage."""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import os
import shutil
import socket
import subprocess
import tempfile
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import LiteralString

import pytest
from psycopg import Connection
from psycopg.sql import SQL, Identifier

from labkit._internal import paths
from labkit.clusters import sql
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded import creation, state
from labkit.clusters.providers.embedded.cluster_template import ClusterTemplate
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.providers.embedded.state import NodeState
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.system import local_ports, processes, server_account_files
from labkit.clusters.system.binaries import PostgresBinaries
from labkit.clusters.system.local_ports import HOST
from labkit.clusters.system.server_account import ServerAccount
from labkit.course.exercises.live_cluster.exercise import freeze_temporarily

MakeCluster = Callable[..., Cluster]
_CREATE, _INITDB, _PUT_LOGIN = EmbeddedProvider._create, creation.run_initdb, sql.ensure_login_role
MEMORY_BYTES = 8 * 2**30
REPLICAS = 2
SMALL_REPLICAS = 3


@pytest.fixture(scope="session", autouse=True)
def own_ports() -> Iterator[None]:
    """Give each test worker its own port range, so that no other worker takes a port before its server listens."""
    number = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    every = local_ports.read_port_range()
    each = len(every) // int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    first = every.start + number * each
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LABKIT_PORTS", f"{first}-{first + each - 1}")
        yield


def in_memory() -> Path | None:
    """Return an in-memory file system with room for the servers of a test session, or None."""
    memory = Path("/dev/shm")
    has_room = memory.is_dir() and os.access(memory, os.W_OK) and shutil.disk_usage(memory).free > MEMORY_BYTES
    return memory if has_room else None


@contextlib.contextmanager
def folder_for_servers(place: Path | None) -> Iterator[Path]:
    """Yield a temporary folder under `place`, or under the system's temporary folder.

    A cluster is three thousand files that are created, synced and soon deleted. In memory that costs almost nothing,
    and servers behave the same: fsync is on, and a killed server loses nothing that it has written.
    """
    # Not pytest's own temporary folder: only its owner may enter that, and servers may run as another user.
    folder = Path(tempfile.mkdtemp(prefix="labkit-test-", dir=place)).resolve()
    folder.chmod(0o711)
    try:
        yield folder
    finally:
        shutil.rmtree(folder)


@contextlib.contextmanager
def data_in(folder: Path) -> Iterator[Path]:
    """Point $LABKIT_DATA at a folder."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LABKIT_DATA", str(folder))
        yield folder


@pytest.fixture(scope="session")
def lab_data(prepared: ClusterTemplate) -> Iterator[Path]:
    """Point $LABKIT_DATA at a folder for the whole session. New clusters are copies of the template."""
    assert prepared
    with folder_for_servers(in_memory()) as folder, data_in(folder):
        yield folder


@pytest.fixture(scope="module")
def disk_data() -> Iterator[Path]:
    """Yield a data folder on disk for one module: a server's writes are counted only on a real disk."""
    with folder_for_servers(None) as folder, data_in(folder):
        yield folder


@contextlib.contextmanager
def shared_cluster() -> Iterator[Cluster]:
    yield EmbeddedProvider().up(ClusterSpec(name="shared"))
    EmbeddedProvider().down("shared", purge=True)


@pytest.fixture(scope="session")
def cluster(lab_data: Path) -> Iterator[Cluster]:
    """Yield a shared primary and two replicas, for tests that leave them unchanged."""
    assert paths.clusters_folder().is_relative_to(lab_data)
    with shared_cluster() as made:
        yield made


def _put_cheap_login(connection: Connection, name: str, password: str, attributes: LiteralString = "") -> None:
    """Create a login role whose SCRAM verifier has one iteration instead of 4,096.

    Clients compute the iterations at every login, which took a quarter of the CPU of a manager's tests. PostgreSQL 15
    has no setting for the count, so the verifier is built here (RFC 5803).
    """
    _PUT_LOGIN(connection, name, password, attributes)
    salt = os.urandom(16)
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, 1)
    client_key, server_key = (hmac.digest(salted, whose, "sha256") for whose in (b"Client Key", b"Server Key"))
    parts = (b64encode(part).decode() for part in (salt, hashlib.sha256(client_key).digest(), server_key))
    verifier = "SCRAM-SHA-256$1:{}${}:{}".format(*parts)
    connection.execute(SQL("ALTER ROLE {} PASSWORD {}").format(Identifier(name), verifier))


def _cached_initdb(cache: Path) -> Callable[..., None]:
    """Return a stand-in for `run_initdb` that runs initdb once per PostgreSQL build, and then copies its files."""
    kept: dict[tuple[Path, ServerAccount, str], Path] = {}

    def initdb(
        node: NodeState,
        binaries: PostgresBinaries,
        user: ServerAccount,
        admin: str,
        password: str,
        *,
        sync: bool = True,
    ) -> None:
        key = binaries.folder, user, admin
        if key not in kept:
            _INITDB(node, binaries, user, admin, password, sync=sync)
            copy = Path(tempfile.mkdtemp(dir=cache), "data")
            subprocess.run([*processes.COPY_COMMAND, node.data_directory, copy], check=True)
            kept[key] = copy
            return
        server_account_files.create_private_node_folder(node.folder, user)
        subprocess.run([*processes.COPY_COMMAND, kept[key], node.data_directory], check=True)
        single_user = [
            binaries.program_path("postgres"),
            "--single",
            "-F",
            "-D",
            str(node.data_directory),
            "-c",
            "exit_on_error=on",
        ]
        subprocess.run(
            **user.subprocess_arguments([*single_user, "postgres"]),
            input=SQL("ALTER ROLE {} PASSWORD {}\n").format(Identifier(admin), password).as_string().encode(),
            cwd=node.folder,
            env=processes.build_server_environment(),
            capture_output=True,
            check=True,
        )

    return initdb


def prepare(
    name: str, replicas: int, settings: Mapping[str, str] | None = None, *, small: bool = False
) -> ClusterTemplate:
    """Create a cluster template that is cheap to copy and to log in to.

    The WAL from before the last checkpoint, half of the cluster's size, is removed. A `small` template also lacks the
    databases template0 and postgres, and its WAL segments are sparse files.
    """
    made = EmbeddedProvider().up(ClusterSpec(name, replicas, settings=settings or {}))
    with made.primary().session() as connection:
        for role, password in state.read_passwords(paths.clusters_folder(), name).items():
            _put_cheap_login(connection, role, password)
        if small:
            connection.execute("ALTER DATABASE template0 IS_TEMPLATE false")
            connection.execute("DROP DATABASE template0")
            connection.execute("DROP DATABASE postgres")
        (needed,) = connection.execute("SELECT pg_walfile_name(pg_current_wal_lsn())").fetchone() or ("",)
    for node in made.nodes:
        with node.session() as connection:
            connection.execute("CHECKPOINT")
        made.wait_for_catchup(20)
    stopped = ClusterTemplate(name, replicas, settings)
    for node in made.nodes:
        assert isinstance(node.control, SupportsOfflineFileAccess)
        for segment in Path(node.control.data_directory_path).glob("pg_wal/0*"):
            if segment.name < needed:
                segment.unlink()
            elif small:
                content = segment.read_bytes()
                os.truncate(segment, len(content.rstrip(b"\0")))
                os.truncate(segment, len(content))
    return stopped


def _copying(template: ClusterTemplate) -> Callable[[EmbeddedProvider, ClusterSpec], Cluster]:
    """Return a stand-in for `EmbeddedProvider._create` that copies `template` if the default settings are asked for."""

    def create(provider: EmbeddedProvider, spec: ClusterSpec) -> Cluster:
        is_plain = not (provider.extension or spec.base_port or spec.settings)
        if not is_plain or (state.get_cluster_folder(paths.clusters_folder(), spec.name) / "servers").exists():
            return _CREATE(provider, spec)
        template.create_clone(paths.clusters_folder(), spec.name, min(spec.replicas, template.replicas))
        recorded = state.read_cluster_state(paths.clusters_folder(), spec.name)
        assert recorded is not None
        return provider._resume(recorded, spec)

    return create


@pytest.fixture(scope="session")
def prepared() -> Iterator[ClusterTemplate]:
    """Make this process create default clusters by copying a template, which takes a third of the time.

    Other new clusters get cheap logins and a cached initdb. They share a system identifier with each other, but not
    with the copies.
    """
    with folder_for_servers(in_memory()) as folder, pytest.MonkeyPatch.context() as patch:
        with data_in(folder):
            made = prepare("prepared", REPLICAS)

        patch.setattr(EmbeddedProvider, "_create", _copying(made))
        patch.setattr(creation, "run_initdb", _cached_initdb(folder))
        patch.setattr(sql, "ensure_login_role", _put_cheap_login)
        yield made


@pytest.fixture(scope="session")
def prepared_small(prepared: ClusterTemplate) -> Iterator[ClusterTemplate]:
    """Provide the cluster template that `small_clusters` copies."""
    assert prepared
    with folder_for_servers(in_memory()) as folder:
        with data_in(folder), pytest.MonkeyPatch.context() as patch:
            patch.setattr(EmbeddedProvider, "_create", _CREATE)
            made = prepare("prepared", SMALL_REPLICAS, small=True)
        yield made


@pytest.fixture
def small_clusters(prepared_small: ClusterTemplate) -> Iterator[None]:
    """Create this test's clusters without the databases template0 and postgres, halving the files to copy or rewind."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(EmbeddedProvider, "_create", _copying(prepared_small))
        yield


@contextlib.contextmanager
def from_scratch() -> Iterator[None]:
    """Create new clusters as `labkit up` does, with initdb and base backups."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(EmbeddedProvider, "_create", _CREATE)
        patch.setattr(creation, "run_initdb", _INITDB)
        patch.setattr(sql, "ensure_login_role", _PUT_LOGIN)
        yield


@pytest.fixture
def provider(lab_data: Path) -> Iterator[EmbeddedProvider]:
    """Yield the embedded provider, and afterwards purge every cluster except the shared one."""
    assert paths.clusters_folder().is_relative_to(lab_data)
    made = EmbeddedProvider()
    yield made
    for name in made.list_cluster_names():
        if name != "shared":
            made.down(name, purge=True)
    for note in [*paths.clusters_folder().glob(".*.own"), *paths.clusters_folder().glob(".*.unfinished")]:
        note.unlink()


def _maker(provider: EmbeddedProvider) -> MakeCluster:
    def make(**spec: object) -> Cluster:
        return provider.up(ClusterSpec(**({"name": "own"} | spec)))  # type: ignore[arg-type]

    return make


@pytest.fixture
def make_cluster(provider: EmbeddedProvider) -> MakeCluster:
    """Return a factory, as in `make_cluster(replicas=0)`, for a disposable cluster named `own`."""
    return _maker(provider)


@pytest.fixture
def initdb_cluster(provider: EmbeddedProvider) -> Iterator[MakeCluster]:
    """Yield a factory like `make_cluster` that uses initdb and base backups."""
    with from_scratch():
        yield _maker(provider)


@pytest.fixture
def own_cluster(make_cluster: MakeCluster) -> Cluster:
    """Return a disposable primary and two replicas."""
    return make_cluster()


paused = freeze_temporarily


@contextlib.contextmanager
def taken_port(port: int = 0) -> Iterator[int]:
    """Listen on `port`, or on any free port, and yield its number."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # old connections may be in TIME_WAIT
        holder.bind((HOST, port))
        holder.listen()
        yield holder.getsockname()[1]


def write_wal(node: Node, records: int, *, record_bytes: int = 1000) -> None:
    """Write WAL records and flush them locally, without waiting for replicas."""
    with node.session() as connection:
        connection.execute("SET synchronous_commit = local")
        message = f"pg_logical_emit_message(true, 'filler', repeat('x', {record_bytes}))"
        connection.execute(f"SELECT count({message}) FROM generate_series(1, {records})")


def insert(node: Node, rows: int = 1, table: str = "kept") -> None:
    """Insert rows, one commit each, with synchronous_commit = on."""
    with node.session() as connection:
        connection.execute("SET synchronous_commit = on")
        connection.execute(f"CREATE TABLE IF NOT EXISTS {table} (n int)")
        for n in range(rows):
            connection.execute(f"INSERT INTO {table} VALUES (%s)", [n])


def rows(node: Node, table: str = "kept") -> int:
    with node.session() as connection:
        (found,) = connection.execute(f"SELECT count(*) FROM {table}").fetchone() or (-1,)
    return int(found)


def server(cluster: Cluster, name: str = "pg1") -> EmbeddedServer:
    control = cluster.node(name).control
    assert isinstance(control, EmbeddedServer)
    return control


def restart(node: Node) -> None:
    node.control.stop("fast")
    node.control.start()
    node.wait_ready(30)


def lose_disk(node: Node) -> None:
    assert isinstance(node.control, SupportsOfflineFileAccess)
    shutil.rmtree(node.control.data_directory_path)
    Path(node.control.data_directory_path).mkdir()


def commits(node: Node) -> bool:
    with contextlib.closing(node.connect()) as connection:
        return bool(sql.query_with_timeout(connection, b"SELECT pg_logical_emit_message(true, 'a', 'commit')", 10))


def break_promotion(node: Node) -> None:
    """Make a replica's startup process fail to create the first WAL segment of a new timeline, as on a full disk."""
    with node.session() as connection:
        ((pid,),) = connection.execute("SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'")
        connection.execute(f"COPY (SELECT) TO PROGRAM 'cat > /dev/null; mkdir -p pg_wal/xlogtemp.{pid}'")
