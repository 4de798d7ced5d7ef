"""The provider for servers in containers: Compose creates and removes them, and the Engine API does the rest.

labkit finds a cluster by querying Docker: containers and volumes have the cluster's name in their label `labkit`. The
only state on disk is that of cluster_files.py.

If labkit itself runs in a container, it joins the cluster's network, and creates the containers from a generated file,
data/docker/<cluster>/compose.json, which mounts copies of the configs and secrets.
"""

import os
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from labkit._internal import files, paths
from labkit._internal.notices import log
from labkit._internal.number_formatting import MIB
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers import config_files, server_exits, settings_change, startup_checks
from labkit.clusters.providers.docker import (
    cluster_files,
    compose_cli,
    container_limits,
    file_volumes,
    health_interval,
    own_container,
)
from labkit.clusters.providers.docker.container import PASSFILE, ContainerNetwork, ContainerServer, format_network_name
from labkit.clusters.providers.docker.engine import Container, Engine
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.providers.provider_metadata import DOCKER
from labkit.clusters.system import conf_files, external_commands, local_ports
from labkit.errors import ClusterError

IMAGE_VARIABLE, DEFAULT_IMAGE = "LABKIT_PG_IMAGE", "postgres:18"
READY_DEADLINE_S = 120.0
_SERVER_PORT = 5432
_SHARED_BUFFERS_QUERY = "SELECT size, pg_size_bytes(size) FROM current_setting('shared_buffers') AS size"
_WORKING_FOLDER_LABEL = "com.docker.compose.project.working_dir"


def read_image_name(default: str = DEFAULT_IMAGE) -> str:
    """Return the name of the servers' image."""
    return os.environ.get(IMAGE_VARIABLE) or default


class DockerProvider:
    """The provider that brings clusters up with Docker Compose."""

    declaration = DOCKER
    name = DOCKER.name
    lock_deadline_s = 120.0

    def up(self, spec: ClusterSpec) -> Cluster:
        """Create the cluster, or start an existing one and add its missing nodes; idempotent.

        The image and limits come from LABKIT_PG_IMAGE, LABKIT_NODE_CPUS and LABKIT_NODE_MEMORY; changing them recreates
        the containers with the same data. Without LABKIT_PG_IMAGE, they keep their image.

        Raises BadInput, ProviderUnavailable or ClusterError. On failure, a cluster that this call created is removed.
        In an existing cluster, the servers that were running keep running.
        """
        startup_checks.check_spec(spec)
        engine = Engine()
        compose = compose_cli.find_compose_command()
        container_limits.check_container_limits(os.environ, engine.read_capacity(), spec.node_memory or "")
        with startup_checks.guard_startup(DOCKER.root(), spec.name, self.lock_deadline_s):
            existing, volumes = engine.containers(spec.name), engine.list_volumes(spec.name)
            is_new = not existing and not volumes
            # After `docker compose down`, only its volume is left of a node.
            spec = spec.adapt_to_existing_nodes(sorted({*existing, *_list_nodes_of_volumes(spec.name, volumes)}))
            shrink = Remedy("clean", "removes the replicas", purge=True, name=spec.name, provider="docker")
            startup_checks.check_replica_count(spec, len(existing), shrink)
            ports = _assign_ports(engine, spec, existing)
            environment = self._build_compose_environment(spec.name, ports)
            environment[IMAGE_VARIABLE] = _ensure_server_image(engine, existing)
            environment[health_interval.VARIABLE] = health_interval.choose_interval(existing.values())
            if foreign := cluster_files.find_foreign_password_file(spec.name, existing.values()):
                environment["LABKIT_PASSWORDS"] = str(foreign)  # so that a copied folder does not take the cluster over
            if spec.node_memory is None and not is_new:
                spec = replace(spec, node_memory=_find_kept_memory_limit(spec.name, existing))
            if spec.node_memory:
                environment[container_limits.MEMORY_VARIABLE] = str(container_limits.parse_memory(spec.node_memory))
            cluster_files.ensure_passwords(engine, spec.name, is_new)
            try:
                _create_containers(engine, spec, compose, environment)
                cluster_files.record_node_memory(spec.name, spec.node_memory or "")
                return self._start_cluster(engine, spec)
            except BaseException:
                if is_new:
                    own_container.release_network(engine, format_network_name(spec.name))
                    compose_cli.remove_cluster(compose, environment)
                    file_volumes.remove_copies(engine, f"labkit-{spec.name}")
                    shutil.rmtree(cluster_files.password_file_path(spec.name).parent)
                raise

    def find(self, name: str) -> Cluster | None:
        """Return the cluster in its current state, running or not; None if it has no containers."""
        startup_checks.check_spec(ClusterSpec(name))
        engine = Engine()
        return self._build_cluster(engine, name) if engine.containers(name) else None

    def list_cluster_names(self) -> list[str]:
        """Return the sorted names of the clusters that have containers or volumes."""
        return Engine().list_cluster_names()

    def down(self, name: str, *, purge: bool = False) -> None:
        """Stop every server, primaries first so that they send their last WAL.

        With `purge`, remove the containers and their data instead. Raises Declined for another data folder's cluster.
        """
        startup_checks.check_spec(ClusterSpec(name))
        engine = Engine()
        with startup_checks.lock_cluster(DOCKER.root(), name, self.lock_deadline_s):
            if purge:
                cluster_files.check_ownership(engine, name)
            containers = engine.containers(name)
            engine.remove_sidecars(name)
            if purge:
                own_container.release_network(engine, format_network_name(name))
            if containers and not purge:
                _stop_servers([ContainerServer(engine, name, node) for node in containers])
            elif purge and (containers or engine.list_volumes(name) or engine.has_network(format_network_name(name))):
                compose_cli.remove_cluster(
                    compose_cli.find_compose_command(), self._build_compose_environment(name, {})
                )
                shutil.rmtree(cluster_files.password_file_path(name).parent, ignore_errors=True)
            if purge:  # `docker compose down --volumes` on the host leaves these volumes
                file_volumes.remove_copies(engine, f"labkit-{name}")

    # --- replicas -------------------------------------------------------------------------------------------------

    def rebuild_replica(self, name: str, node: str) -> None:
        """Rebuild a node as a replica, replacing its data by a base backup of the current primary.

        Raises ClusterError if the node is the primary, or if there is no primary.
        """
        engine = Engine()
        with startup_checks.lock_cluster(DOCKER.root(), name, self.lock_deadline_s):
            cluster_files.check_ownership(engine, name)
            cluster = self._build_cluster(engine, name)
            target = cluster.node(node)
            primary = cluster._find_rebuild_source(node)
            _get_container_server(target).stop_and_mark_for_rebuild()
            target.control.start()
            target._wait_ready(READY_DEADLINE_S)
            Cluster(name, self.name, [primary, target], binaries="", version="").wait_streaming(READY_DEADLINE_S)

    def remove_replicas(self, name: str) -> list[str]:
        """Remove every node except the primary, with its data and replication slot; return their names."""
        engine = Engine()
        with startup_checks.lock_cluster(DOCKER.root(), name, self.lock_deadline_s):
            cluster_files.check_ownership(engine, name)
            cluster = self._build_cluster(engine, name)
            primary = cluster.primary()
            replicas = [node for node in cluster.nodes if node is not primary]
            for node in replicas:
                engine.remove_container_and_volume(
                    _get_container_server(node).container(), f"labkit-{name}_{node.name}"
                )
            with primary._own_session() as connection:
                for node in replicas:
                    sql.drop_slot(connection, node.name)
            return [node.name for node in replicas]

    # --- helpers --------------------------------------------------------------------------------------------------

    def _start_cluster(self, engine: Engine, spec: ClusterSpec) -> Cluster:
        cluster = self._build_cluster(engine, spec.name)
        cluster.heal()
        servers = {node.name: _get_container_server(node) for node in cluster.nodes}
        is_primary = {name: server.starts_as_primary() for name, server in servers.items()}
        startup_checks.check_one_primary(cluster, [name for name in servers if is_primary[name]])
        with_data = [name for name in servers if is_primary[name] is not None]
        old_texts = {name: servers[name].read_experiment_settings() for name in with_data}
        kept_text = next(iter(old_texts.values()), "")
        text = kept_text if spec.settings is None else conf_files.render_settings(spec.settings)
        is_changed = spec.settings is not None and any(old != text for old in old_texts.values())
        if is_changed or not all(server.running() for server in servers.values()):  # a server will read the files
            config_files.check_files(config_files.parse_settings(text), spec.replicas)
        if is_changed:
            _apply_settings(cluster, dict.fromkeys(servers, kept_text) | old_texts, text)
        else:
            for name in servers.keys() - with_data:
                servers[name].write_settings(text)
            if not with_data:
                # Notice at once if the first node fails: the others would wait for it until their deadline.
                for server in servers.values():
                    server.start()
                cluster.nodes[0]._wait_ready(READY_DEADLINE_S)
            startup_checks.start_all_nodes(cluster, READY_DEADLINE_S)
        cluster = self._build_cluster(engine, spec.name)  # the servers can now report their version
        server_exits.wait_streaming_or_exit(cluster, READY_DEADLINE_S)
        if spec.settings is not None and with_data:
            settings_change.warn_about_overrides(cluster, {*spec.settings, *config_files.parse_settings(kept_text)})
        _warn_if_buffers_exceed_memory(cluster, spec)
        return cluster

    def _build_cluster(self, engine: Engine, name: str) -> Cluster:
        passwords = cluster_files.read_passwords(engine, name)
        containers = engine.containers(name)
        own = own_container.find_network_container(engine)
        if own and engine.has_network(format_network_name(name)):
            own_container.join_network(own, format_network_name(name))
        nodes = [
            Node(
                node,
                # Use the container's name, because nodes can swap IP addresses after a kill or a partition. The final
                # dot keeps the resolver from trying its search domains while the node is down.
                f"{container.name}." if own else local_ports.HOST,
                _SERVER_PORT if own else _read_published_port(container) or 0,
                ContainerServer(engine, name, node),
                passwords,
                startup_checks.CONNECTION_OPTIONS,
                peer=(node, _SERVER_PORT),
                passfile=PASSFILE,
            )
            for node, container in containers.items()
        ]
        image = next((str(container.attrs["Config"]["Image"]) for container in containers.values()), "")
        network = ContainerNetwork({node.name: _get_container_server(node) for node in nodes})
        return Cluster(name, self.name, nodes, binaries=image, version=_query_server_version(nodes), network=network)

    def _build_compose_environment(self, name: str, ports: Mapping[str, int]) -> dict[str, str]:
        return {
            **external_commands.build_english_locale_env(),
            "LABKIT_CLUSTER": name,
            "LABKIT_PASSWORDS": str(cluster_files.password_file_path(name)),
            **{f"LABKIT_PORT_{node.removeprefix('pg')}": str(port) for node, port in ports.items()},
        }


def _list_nodes_of_volumes(cluster: str, volumes: Sequence[str]) -> list[str]:
    """Return the nodes whose data is in `volumes`, such as pg2 for labkit-lab_pg2."""
    prefix = f"labkit-{cluster}_"
    return [volume.removeprefix(prefix) for volume in volumes if volume.startswith(f"{prefix}pg")]


def _ensure_server_image(engine: Engine, containers: Mapping[str, Container]) -> str:
    """Return the image for a cluster that has `containers`, and pull it if necessary. Raises ProviderUnavailable."""
    in_use = [str(container.attrs["Config"]["Image"]) for container in containers.values()]
    image = read_image_name(in_use[0] if in_use else DEFAULT_IMAGE)
    engine.ensure_image(image)
    if image not in (DEFAULT_IMAGE, *in_use):
        engine.check_server_image(image)
    return image


def _create_containers(
    engine: Engine, spec: ClusterSpec, compose: Sequence[str], environment: Mapping[str, str]
) -> None:
    command = list(compose)
    if own_container.find_own_container(engine):
        text = file_volumes.copy_files_to_volumes(engine, compose, environment, environment[IMAGE_VARIABLE])
        file = cluster_files.password_file_path(spec.name).with_name("compose.json")
        files.write_atomically(file, text, mode=0o600, durable=False)
        command[command.index("--file") + 1] = str(file)
    elif moved := [node for node, container in engine.containers(spec.name).items() if _mounts_moved_folder(container)]:
        # Compose does not notice a new path of a config or a secret. The data stays on the volumes.
        compose_cli.run_compose([*command, "up", "--no-start", "--force-recreate", *moved], environment)
    compose_cli.run_compose([*command, "up", "--no-start", "--quiet-pull", *spec.node_names], environment)
    for node in spec.node_names:
        host_config = engine.container(spec.name, node).attrs["HostConfig"]
        ignored_limits = container_limits.list_ignored_limits(os.environ, host_config, spec.node_memory or "")
        if ignored := " and ".join(ignored_limits):
            reason = f"the engine created the container without the limit in {ignored}"
            raise ClusterError(reason, node=node, remedy=make_text_remedy(f"unset {ignored}"))


def _find_kept_memory_limit(name: str, containers: Mapping[str, Container]) -> str:
    """Return the `node_memory` of an existing cluster; "" if it has none."""
    if (recorded := cluster_files.read_node_memory(name)) is not None:
        return recorded
    if os.environ.get(container_limits.MEMORY_VARIABLE):  # The containers' limit may have come from the variable.
        return ""
    limit_bytes = max((each.attrs["HostConfig"].get("Memory") or 0 for each in containers.values()), default=0)
    return f"{limit_bytes // MIB}m" if limit_bytes else ""


def _warn_if_buffers_exceed_memory(cluster: Cluster, spec: ClusterSpec) -> None:
    """Warn if shared_buffers alone would fill a node's memory. The server starts, because unused buffers take none."""
    limit = spec.node_memory or os.environ.get(container_limits.MEMORY_VARIABLE) or "0"
    if not (limit_bytes := container_limits.parse_memory(limit)):
        return
    limit_name = "node_memory" if spec.node_memory else container_limits.MEMORY_VARIABLE
    for node in cluster.nodes:
        with node._own_session() as connection:
            buffers, buffers_bytes = sql.fetch_row(connection, _SHARED_BUFFERS_QUERY)
        if buffers_bytes >= limit_bytes:
            log.warning(
                f"{limit_name} = {limit} is too small for shared_buffers = {buffers} on {node.name}: the kernel will "
                f"kill server processes as the buffers fill. Raise {limit_name}, or lower shared_buffers to "
                f"{int(container_limits.BUFFERS_SHARE * limit_bytes / MIB)}MB in the cluster's settings."
            )
            return


def _mounts_moved_folder(container: Container) -> bool:
    """Return whether the clone that created a container has moved, so that the engine cannot mount its files."""
    clone = Path(container.labels.get(_WORKING_FOLDER_LABEL) or paths.project_folder())
    sources = [Path(mount["Source"]) for mount in container.attrs["Mounts"] if mount["Type"] == "bind"]
    # Skip the other sources: Docker Desktop may report them as paths in its virtual machine.
    in_clone = [source for source in sources if source.is_relative_to(clone)]
    return not all(os.access(path, os.F_OK) for path in (clone, *in_clone))


def _assign_ports(engine: Engine, spec: ClusterSpec, containers: Mapping[str, Container]) -> dict[str, int]:
    """Return the port of every node; existing containers keep theirs. Raises ClusterError if a port is taken."""
    existing = {node: port for node, container in containers.items() if (port := _read_published_port(container))}
    # A container cannot probe the host's ports. The engine then reports a taken port when it starts the node.
    can_probe = own_container.find_network_container(engine) is None
    if spec.base_port:
        ports = {node: spec.base_port + int(node.removeprefix("pg")) - 1 for node in spec.node_names}
        if moved := [node for node in existing if existing[node] != ports[node]]:
            recreate = Remedy("recreate", "starts over without its rows", name=spec.name, provider="docker")
            raise startup_checks.make_port_mismatch_error(
                spec, existing.values(), recreate, f", which would move {', '.join(moved)}"
            )
    else:
        missing = [node for node in spec.node_names if node not in existing]
        taken = [*existing.values(), *(() if can_probe else engine.list_published_ports())]
        free = local_ports.find_free_ports(len(missing), 0, missing, taken)
        ports = existing | dict(zip(missing, free, strict=True))
    for node in spec.node_names:
        if can_probe and (node not in containers or containers[node].status == "exited"):
            local_ports.claim_port(ports[node])
            local_ports.check_port_free(node, ports[node], spec.name, DOCKER.name)
    return {node: ports[node] for node in spec.node_names}


def _read_published_port(container: Container) -> int | None:
    bindings = container.attrs["HostConfig"]["PortBindings"] or {}
    bound = bindings.get(f"{_SERVER_PORT}/tcp")
    return int(bound[0]["HostPort"]) if bound else None


def _apply_settings(cluster: Cluster, old_texts: Mapping[str, str], text: str) -> None:
    """Start every node with `text` as its experiment.conf. Raises ClusterError; `old_texts` then stay in effect."""
    servers = [_get_container_server(node) for node in cluster.nodes]

    def write_new() -> None:
        for server in servers:
            server.write_settings(text)
            if server.running():
                server.check_settings()

    def write_old() -> None:
        for server in servers:
            server.write_settings(old_texts[server.name])

    changed_lines = {line for old in old_texts.values() for line in set(old.splitlines()) ^ set(text.splitlines())}
    settings_change.apply_and_start(
        cluster,
        {line.split(" = ")[0] for line in changed_lines},
        write_new=write_new,
        write_old=write_old,
        stop_servers=lambda: _stop_servers(servers),
        deadline_s=READY_DEADLINE_S,
    )


def _stop_servers(servers: Sequence[ContainerServer]) -> None:
    """Stop the servers, primaries first so that they send their last WAL."""
    for server in sorted(servers, key=lambda server: not server.starts_as_primary()):
        server.stop()


def _query_server_version(nodes: Sequence[Node]) -> str:
    for node in nodes:
        try:
            return node.settings(["server_version"])["server_version"].split()[0]
        except ClusterError:
            continue
    return "unknown"


def _get_container_server(node: Node) -> ContainerServer:
    assert isinstance(node.control, ContainerServer)
    return node.control
