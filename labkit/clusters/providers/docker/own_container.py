"""The container in which labkit itself runs, if any, and the networks that it joins to reach other containers.

Several processes, such as notebook kernels, may share the container. Each holds a shared flock for every joined network
that it uses, and the last one to release that lock disconnects the container.
"""

import atexit
import contextlib
import ipaddress
import os
import re
import threading
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from labkit._internal.remedies import make_text_remedy
from labkit.clusters.providers.docker.engine import (
    TIMEOUT_S,
    Container,
    Engine,
    execute_in_container,
    read_container_networks,
    translate_errors,
)
from labkit.clusters.system.containerization import read_container_id
from labkit.errors import ClusterError

_JOINED_OPTION = "labkit.joined"
"""The driver option that marks an endpoint as labkit's. labkit never leaves a network that the user has connected."""
_JOINED_ALIAS = "labkit-joined"
"""The same mark for Podman, which drops an endpoint's driver options but keeps its aliases."""
_LOCK_FOLDER = Path("/tmp")  # not TMPDIR or the data folder, in which the container's processes may differ
_lock_descriptors: dict[str, int] = {}
_mutex = threading.RLock()


def find_own_container(engine: Engine) -> Container | None:
    """Return the container that runs this process; None on the engine's host, which includes Docker-in-Docker."""
    if (owner := _find_network_owner(engine)) is None:
        return None
    modes = (f"container:{owner.id}", f"container:{owner.name}")
    with translate_errors():
        sharing = [each["Id"] for each in engine.client.api.containers() if each["HostConfig"]["NetworkMode"] in modes]
    namespace = Path("/proc/self/ns/mnt")
    for container_id in sharing:
        with contextlib.suppress(ClusterError), translate_errors():  # it may have exited, or lack readlink
            container = engine.client.containers.get(container_id)
            if execute_in_container(container, ["readlink", str(namespace)], "").strip() == str(namespace.readlink()):
                return container
    return owner


def find_network_container(engine: Engine) -> Container | None:
    """Return the container whose network this process uses; None if it uses that of the engine's host.

    This is labkit's own container, except with `network_mode: service:NAME`.
    """
    owner = _find_network_owner(engine)
    return None if owner is None or owner.attrs["HostConfig"]["NetworkMode"] == "host" else owner


def _find_network_owner(engine: Engine) -> Container | None:
    if container_id := read_container_id():
        with translate_errors():
            if engine.client.api.containers(quiet=True, filters={"id": container_id}):
                return engine.client.containers.get(container_id)
    return None


def reach_container(own: Container, target: Container, *, may_join: bool = True) -> str | None:
    """Return the IP address at which `own` reaches `target`; None if `target` has none, because it is down.

    Join one of its networks if the two share none, or without `may_join` return None. Raises ClusterError.
    """
    if own.id == target.id:
        return "127.0.0.1"
    addresses: dict[str, str] = {
        name: address
        for name, endpoint in (target.attrs["NetworkSettings"]["Networks"] or {}).items()
        if (address := endpoint.get("IPAddress") or endpoint.get("GlobalIPv6Address"))
    }
    if not addresses:
        return None
    with translate_errors():
        connected = read_container_networks(own)
    network = min(addresses, key=lambda name: (name not in connected, _is_joined(connected.get(name, {})), name))
    if not may_join:
        return addresses[network] if network in connected else None
    if network not in connected or network not in _lock_descriptors:
        join_network(own, network)
    return addresses[network]


def join_network(own: Container, network: str) -> None:
    """Connect `own` to the network of this name, until `leave_networks` or Python's exit. Raises ClusterError."""
    import fcntl  # imported late, because Windows lacks it

    with _mutex, translate_errors():
        if network not in _lock_descriptors:
            atexit.unregister(_leave_at_exit)
            atexit.register(_leave_at_exit, own, os.getpid())
            _lock_descriptors[network] = _open_lock(own, network)
            fcntl.flock(_lock_descriptors[network], fcntl.LOCK_SH)
        if network not in read_container_networks(own):
            _connect(own, network)


def _connect(own: Container, network: str) -> None:
    assert own.client is not None
    api = own.client.api
    # A negative priority keeps the default route, and with it the published ports, on the container's first network.
    # The SDK cannot set it. Engines before Docker 28 ignore it, and choose the network whose name sorts first.
    endpoint = {"GwPriority": -1, "DriverOpts": {_JOINED_OPTION: "true"}}
    if network != "bridge":  # Docker refuses aliases in its default network
        endpoint["Aliases"] = [_JOINED_ALIAS]
    # Docker would assign the lowest free address, which may be the fixed `ipv4_address` of a stopped container.
    # It accepts a requested address only in a network that can have such fixed addresses.
    requested = [{"IPAMConfig": {"IPv4Address": ip}} for ip in _list_last_free_addresses(api.inspect_network(network))]
    for address in (*requested[:1], {}):
        body = {"Container": own.id, "EndpointConfig": {**endpoint, **address}}
        response = api.post(f"{api.base_url}/networks/{network}/connect", json=body, timeout=TIMEOUT_S)
        if response.ok or read_container_networks(own).get(network, {}).get("EndpointID"):  # by another process
            return
    raise ClusterError(
        f"labkit's container {own.name} cannot join the network {network}: {response.text.strip()}",
        remedy=make_text_remedy(f"start the container in that network, as with `docker run --network {network}`"),
    )


def _list_last_free_addresses(network: Mapping[str, Any]) -> list[str]:
    """Return the free addresses among the last 16 of each IPv4 subnet of a network, the highest first."""
    pools = [pool for pool in network["IPAM"]["Config"] or () if "." in pool.get("Subnet", "")]
    taken = {each["IPv4Address"].partition("/")[0] for each in (network["Containers"] or {}).values()}
    taken.update(pool.get("Gateway") for pool in pools)
    subnets = [ipaddress.IPv4Network(pool["Subnet"], strict=False) for pool in pools]
    last = [str(subnet[-offset]) for subnet in subnets for offset in range(2, min(18, subnet.num_addresses))]
    return [address for address in last if address not in taken]


def list_joined_networks(own: Container) -> list[str]:
    """Return the networks to which any labkit process has connected `own`. Raises ClusterError."""
    with translate_errors():
        return sorted(name for name, endpoint in read_container_networks(own).items() if _is_joined(endpoint))


def describe_joined_network(own: Container, network: str, call: str = "") -> str:
    """Return the notice that labkit has joined a network, with the ways to release it. `call` is one of them."""
    alternative = f"call `{call}`, " if call else ""
    return (
        f"labkit's container has joined the network {network}, so Docker cannot remove that network until you "
        f"{alternative}end Python or run `docker network disconnect {network} {own.name}`."
    )


def leave_networks(own: Container, networks: Collection[str] | None = None, *, force: bool = False) -> None:
    """Disconnect `own` from these networks, or from all, if labkit has joined them. Raises ClusterError.

    Without `force`, stay in a network that another process still uses.
    """
    import fcntl

    with _mutex, translate_errors():
        for network in list_joined_networks(own):
            if networks is not None and network not in networks:
                continue
            descriptor = _lock_descriptors.pop(network) if network in _lock_descriptors else _open_lock(own, network)
            try:
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(descriptor, fcntl.LOCK_UN)
                    if not force:
                        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    if network in read_container_networks(own):
                        assert own.client is not None
                        own.client.api.disconnect_container_from_network(str(own.id), network)
            finally:
                fcntl.flock(descriptor, fcntl.LOCK_UN)  # closing is not enough if a forked child has the descriptor
                os.close(descriptor)


def release_network(engine: Engine, network: str) -> None:
    """Disconnect every container in which labkit has joined a network, so that Compose can remove the network."""
    with translate_errors():
        for container in engine.client.containers.list(filters={"network": network}, ignore_removed=True):
            if _is_joined(container.attrs["NetworkSettings"]["Networks"].get(network, {})):
                leave_networks(container, [network], force=True)


def _leave_at_exit(own: Container, pid: int) -> None:
    if pid == os.getpid():
        with contextlib.suppress(ClusterError):
            leave_networks(own)


def _is_joined(endpoint: Mapping[str, Any]) -> bool:
    return _JOINED_OPTION in (endpoint.get("DriverOpts") or ()) or _JOINED_ALIAS in (endpoint.get("Aliases") or ())


def _open_lock(own: Container, network: str) -> int:
    """Open a network's lock. It is a folder, because Linux lets no user create-or-open another's file in /tmp."""
    folder = _LOCK_FOLDER / re.sub(r"[^\w.-]", "_", f"labkit-network-{own.short_id}-{network}")
    try:
        with contextlib.suppress(FileExistsError):
            folder.mkdir()
            folder.chmod(0o755)
        return os.open(folder, os.O_RDONLY)
    except OSError:  # On a read-only file system, all networks share one lock.
        return os.open("/", os.O_RDONLY)
