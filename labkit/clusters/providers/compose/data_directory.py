"""Access to the data directory of a Compose project's server, running or not, for `configure` and `failover`."""

import contextlib
import io
import posixpath
import re
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

from labkit._internal.notices import log_notice
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.providers.compose import entrypoints, servers
from labkit.clusters.providers.compose.containers import ServerControl
from labkit.clusters.providers.compose.project import LISTED_PROJECT, find_mount, read_environment
from labkit.clusters.providers.docker import engine
from labkit.clusters.providers.docker.engine import Container
from labkit.clusters.providers.docker.sidecar_image import find_sidecar_image
from labkit.errors import ClusterError, Declined

AUTO_CONF = "postgresql.auto.conf"
RESTORE_IMAGE = "build or pull that tag with this major version again; the container needs no restart"
# A sidecar removes itself after this time, in case labkit is killed.
_SIDECAR_LIFETIME_S = 600
# A sidecar sees only volumes, so check that it sees the data directory. $1 is the folder of PostgreSQL's programs.
_RUN_IN_DATA_DIRECTORY = 'cd "$0" && test -e PG_VERSION && PATH="$1:$PATH" && shift && exec "$@"'


class ServerControlWithFiles(ServerControl):
    """A server's controller that also implements SupportsOfflineFileAccess, except for copying and deleting data.

    Programs run in the server's container, or in a sidecar container with its volumes if it is stopped or frozen.
    """

    _sidecars: dict[str | None, Container] | None = None  # by the ID of the server's container
    _server_command: tuple[str, tuple[int, list[str]]] | None = None  # with the container's start time
    _matching_image: str | None = None  # the ID of a rebuilt image that has the server's major version

    @property
    def data_directory_path(self) -> str:
        return self.server.data_directory

    def locate_data(self) -> str:
        """Return a name for the data directory that is the same in all containers that share it."""
        return servers.locate_on_host(self.container(), self.data_directory_path)

    def list_mounted_entries(self) -> list[str]:
        """Return the files and folders of the data directory that are mount points, or contain one."""
        prefix, paths = (
            f"{self.data_directory_path}/",
            [each["Destination"] for each in self.container().attrs["Mounts"]],
        )
        return sorted({path.removeprefix(prefix).partition("/")[0] for path in paths if path.startswith(prefix)})

    def has_timeline(self, timeline: int) -> bool:
        """Return whether pg_wal has the history file of a timeline above 1."""
        return bool(engine.read_stat(self.container(), f"{self.data_directory_path}/pg_wal/{timeline:08X}.history"))

    def find_start_hazard(self) -> entrypoints.StartHazard | None:
        return entrypoints.find_hazard(self.container(), self.data_directory_path)

    def find_hazard_to_primary(self) -> entrypoints.StartHazard | None:
        """Return what a start may do to this server as a primary."""
        hazard = self.find_start_hazard()
        return hazard if hazard and self.may_harm_primary(hazard) else None

    def may_harm_primary(self, hazard: entrypoints.StartHazard) -> bool:
        """Return whether a start hazard applies to this server as a primary.

        A server that was never promoted has started as a primary before, so it skips a shared script's replica part.
        If such a server's entrypoint cannot be judged, `start` only warns.
        """
        return self.has_timeline(2) if hazard.makes_replica or hazard.action == entrypoints.UNJUDGED else True

    def describe_recreation(self) -> str:
        """Return how the user applies an edit of this container's options without losing its data."""
        container = self.container()
        mount, precautions = find_mount(container, self.data_directory_path), []
        if mount is None or mount["Type"] == "tmpfs" or container.attrs["HostConfig"].get("AutoRemove"):
            precautions.append("save its data with pg_dump")
        if (hazard := self.find_start_hazard()) and (self.has_standby_signal() or self.may_harm_primary(hazard)):
            precautions.append(hazard.describe_edit())
        if self.cluster == LISTED_PROJECT:
            volume = f" -v {mount['Name']}:{mount['Destination']}" if mount and mount["Type"] == "volume" else ""
            action = f"recreate the container with `docker rm -f` and `docker run{volume} …`"
        else:
            action = f"run `docker compose up -d --build --no-deps {container.labels[engine.SERVICE_LABEL]}`"
        return f"{', and '.join(precautions)}; only then {action}" if precautions else action

    def check_may_restart(self) -> entrypoints.StartHazard | None:
        """Raise Declined if this is a primary that its entrypoint may destroy or demote. Return any other hazard."""
        hazard = self.find_start_hazard()
        has_data = servers.read_system_identifier(self.container(), self.data_directory_path)
        if hazard and has_data and not self.has_standby_signal() and self.may_harm_primary(hazard):
            reason = f"labkit does not restart this primary, because {hazard}"
            raise Declined(reason, node=self.name, remedy=make_text_remedy(hazard.describe_edit()))
        return hazard

    def start(self) -> None:
        """Start or unpause the container. Raises Declined if its entrypoint may harm a primary."""
        if not self.running() and (hazard := self.check_may_restart()) and hazard.uncertainty:
            log_notice("starting %s, although %s", self.name, hazard)
        super().start()

    def find_programs_folder(self) -> str:
        return posixpath.dirname(self._read_server_command(self.container())[1][0])

    def find_hba_file(self) -> str:
        """Return hba_file. Try the command line first: a sidecar sees no configuration file outside the volumes."""
        _, command = self._read_server_command(self.container())
        options = re.findall(r"hba[-_]file=(/.*)", "\n".join(command))
        return options[-1] if options else self.read_setting("hba_file")

    def write_file(self, name: str, text: str, *, append: bool = False) -> None:
        container = self.container()
        existing_text = (engine.read_text(container, f"{self.data_directory_path}/{name}") or "") if append else ""
        owner, _ = self._read_server_command(container)
        engine.write_file(container, self.data_directory_path, name, existing_text + text, owner=owner)

    def remove_file(self, name: str) -> None:
        self.run_program("rm", "-f", name)

    def list_files(self, folder: str) -> list[str]:
        return self.run_program("ls", f"{folder}/").split()

    def read_file(self, name: str, offset: int, length: int) -> bytes:
        content = engine.read_bytes(self.container(), f"{self.data_directory_path}/{name}") or b""
        return content[offset : offset + length]

    def has_standby_signal(self) -> bool:
        """Return whether the data directory has standby.signal. False if the container has been removed."""
        container = self._engine.find_container(self.cluster, self.name)
        return container is not None and engine.file_exists(container, f"{self.data_directory_path}/standby.signal")

    def starts_as_replica(self) -> bool:
        """Return whether standby.signal exists and survives a start. Bitnami's entrypoint deletes that file."""
        return self.has_standby_signal() and "BITNAMI_APP_NAME" not in read_environment(self.container())

    def read_setting(self, name: str) -> str:
        """Read a setting from the configuration files and the server's last command line. Raises ClusterError."""
        _, command = self._read_server_command(self.container())
        output = self.run_program("postgres", "-C", name, "-D", self.data_directory_path, *command[1:])
        return output.removesuffix("\n").rpartition("\n")[2]  # warnings about the configuration come first

    def run_program(self, name: str, *arguments: str, password: str = "") -> str:
        """Run a program in the data directory as the server's user, and return its output. Raises ClusterError."""
        container = self.container()
        owner, server_command = self._read_server_command(container)
        programs = posixpath.dirname(server_command[0])
        command = ["sh", "-c", _RUN_IN_DATA_DIRECTORY, self.data_directory_path, programs, name, *arguments]
        if container.status == "running":
            return engine.execute_in_container(
                container, command, str(owner), {"PGPASSWORD": password} if password else {}
            )
        with self.reuse_sidecar() as sidecars:
            if container.id not in sidecars:
                self.check_image()
                sidecars[container.id] = _start_sidecar(container)
            return engine.execute_in_container(sidecars[container.id], command, str(owner))

    def check_image(self) -> None:
        """Raise Declined unless a sidecar's image has the major version in PG_VERSION, which pg_waldump needs."""
        container = self.container()
        if (image := find_sidecar_image(container)) in (container.attrs["Image"], self._matching_image):
            return
        major, version = self.read_file("PG_VERSION", 0, 8).decode().strip(), ""
        if image:
            command = ["sh", "-c", 'PATH="$0:$PATH"; postgres -V || true', self.find_programs_folder()]
            with engine.translate_errors(self.name), contextlib.ExitStack() as cleanup:
                sidecar = _start_sidecar(container)
                cleanup.callback(sidecar.remove, force=True, v=True)
                version = engine.execute_in_container(sidecar, command, "")
        if re.findall(r"\(PostgreSQL\) (\d+)", version) != [major]:
            tag = container.attrs["Config"]["Image"]
            reason = f"Docker has dropped its image, and {tag} no longer has PostgreSQL {major}"
            raise Declined(reason, node=self.name, remedy=make_text_remedy(RESTORE_IMAGE))
        self._matching_image = image

    @contextlib.contextmanager
    def reuse_sidecar(self) -> Iterator[dict[str | None, Container]]:
        """Keep any sidecar until the with-block ends. Starting one for each program would slow a failover down."""
        if self._sidecars is not None:
            yield self._sidecars
            return
        sidecars: dict[str | None, Container] = {}
        self._sidecars = sidecars
        try:
            yield sidecars
        finally:
            self._sidecars = None
            for sidecar in sidecars.values():
                with contextlib.suppress(ClusterError), engine.translate_errors():
                    sidecar.remove(force=True, v=True)  # Docker keeps the volumes that the server's container uses

    def _read_server_command(self, container: Container) -> tuple[int, list[str]]:
        """Return the server's user ID and last command line. Raises ClusterError."""
        started_at = container.attrs["State"]["StartedAt"]
        # postmaster.opts cannot change in a container that is not running.
        if container.status == "running":
            return self._read_postmaster_opts(container)
        if self._server_command is None or self._server_command[0] != started_at:
            self._server_command = started_at, self._read_postmaster_opts(container)
        return self._server_command[1]

    def _read_postmaster_opts(self, container: Container) -> tuple[int, list[str]]:
        with engine.translate_errors(self.name):
            chunks, _ = container.get_archive(f"{self.data_directory_path}/postmaster.opts")
            with tarfile.open(fileobj=io.BytesIO(b"".join(chunks))) as archive:
                entry = archive.getmembers()[0]
                text = (archive.extractfile(entry) or io.BytesIO()).read().decode(errors="replace")
        # PostgreSQL puts each argument in double quotes, and escapes nothing.
        program, _, arguments = text.rstrip("\n").partition(' "')
        return entry.uid, [program, *(arguments[:-1].split('" "') if arguments else ())]

    def copy_data_directory_to(self, folder: Path) -> NoReturn:  # noqa: ARG002
        raise Declined("labkit does not copy the data directories of your Compose project", node=self.name)

    def delete_data_directory(self) -> NoReturn:
        raise Declined("labkit never deletes the data directories of your Compose project", node=self.name)


def build_sidecar_options(container: Container) -> dict[str, Any]:
    """Return the SDK's options for a sidecar with the image and volumes of `container`, which removes itself."""
    return {
        "image": find_sidecar_image(container),
        "volumes_from": [str(container.id)],
        # An image that Compose has built carries the service's labels, and the sidecar is not that service.
        "labels": {"com.docker.compose.oneoff": "True", engine.SIDECAR_LABEL: str(container.name)},
        "healthcheck": {"test": ["NONE"]},
        "network_mode": "none",
        "network_disabled": True,
        "auto_remove": True,
        "detach": True,
    }


def _start_sidecar(container: Container) -> Container:
    assert container.client is not None
    with engine.translate_errors():
        sidecar: Container = container.client.containers.run(
            command=[str(_SIDECAR_LIFETIME_S)], entrypoint=["sleep"], **build_sidecar_options(container)
        )
    return sidecar
