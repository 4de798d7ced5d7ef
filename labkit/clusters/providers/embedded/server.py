"""Control of one embedded server: starting, stopping, killing, pausing and measuring it."""

import contextlib
import dataclasses
import re
import signal
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path

import psutil

from labkit._internal import files
from labkit._internal.optional_readings import OptionalReading
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters import sql
from labkit.clusters.capabilities import MIN_CPUS, KillScope, ResourceUsage, SignalTiming, StopMode
from labkit.clusters.node import Node
from labkit.clusters.operation_events import mark_effect
from labkit.clusters.providers import config_files
from labkit.clusters.providers.crashes import StopMarker
from labkit.clusters.providers.embedded import cpu_quota, low_level_backup, resource_usage
from labkit.clusters.providers.embedded.state import NodeState
from labkit.clusters.providers.embedded.task_reader import PostmasterTaskReader
from labkit.clusters.system import conf_files, edited_files, machine, processes, server_account_files, shared_memory
from labkit.clusters.system.binaries import has_program
from labkit.clusters.system.local_ports import HOST, check_port_free
from labkit.clusters.system.processes import signal_simultaneously
from labkit.clusters.system.server_account import ServerAccount
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError

STOP_DEADLINE_S = 60.0
_ORPHAN_EXIT_DEADLINE_S = 10.0
_BACKUP_LABEL = "backup_label"
"""A file that exists only in a data directory copied from another server, by a base backup or pg_rewind.

pg_rewind leaves no standby.signal; labkit creates it afterwards. A server that is started in between would become a
second primary on the same timeline. To prevent that, `start` creates standby.signal whenever backup_label exists.
"""
_EXTRA_HBA_FILE = "more_hba.conf"
_AUTO_CONF = "postgresql.auto.conf"
_BACKUP_SETTINGS_FILE = "labkit_settings.conf"
_NOT_FOR_BACKUPS = re.compile(r"include.*|archive_.*|synchronous_standby_names")
_SIGNALS = {"smart": signal.SIGTERM, "fast": signal.SIGINT, "immediate": signal.SIGQUIT}


class EmbeddedServer:
    """The controller of one PostgreSQL server that runs as a local process.

    Implements NodeControl, Killable, CpuLimitable, SupportsUsageMetrics, SupportsOfflineFileAccess,
    SupportsFileDamage and SupportsCrashDetection.
    """

    can_change_port = True
    """Whether `labkit up` may move the server to another port. False if an HA manager has stored the port."""
    _manager_hba_rules = ""

    def __init__(
        self, state: NodeState, binaries: Path, account: ServerAccount, settings: Mapping[str, str], cluster: str = ""
    ) -> None:
        self.state, self.binaries, self.account, self.settings = state, binaries, account, settings
        self.cluster = cluster
        self.earlier_removals = state.count_removals()
        self._meter: resource_usage.UsageMeter | None = None

    @property
    def data_directory(self) -> Path:
        return self.state.data_directory

    @property
    def starts_as_primary(self) -> bool:
        """Whether the server's files would make it start as a primary. For a running server, use `Node.role`."""
        return not any((self.state.data_directory / name).exists() for name in ("standby.signal", _BACKUP_LABEL))

    @property
    def is_standalone(self) -> bool:
        return self.state.is_standalone

    def record_membership(self) -> None:
        """Record that an added node has streamed from the cluster, which makes it a member for good."""
        self.state.standalone_file.unlink(missing_ok=True)

    @property
    def is_removed(self) -> bool:
        """Whether the node was removed after this object was made, even if another node has its name by now."""
        return self.state.count_removals() != self.earlier_removals

    @property
    def has_run(self) -> bool:
        """Whether a server has started in this data directory since initdb or a copy filled it."""
        return f'"{self.data_directory}"'.encode() in self.read_file("postmaster.opts", 0, 2**16)

    def check_exists(self) -> None:
        """Raise ClusterError if the node has been removed."""
        if not self.state.folder.exists():
            raise ClusterError("its folder is gone: the node has been removed", node=self.state.name)

    def check_has_data(self) -> None:
        """Raise ClusterError if the node has been removed, or is an added node that is still empty."""
        self.check_exists()
        if self.is_standalone and not self.state.has_data:
            source = 'cluster.primary().conninfo("replication")'
            backup = f'node.run("pg_basebackup", "-d", {source}, "-D", node.data_directory, "-R")'
            remedies = [
                f"fill it with `{backup}`, where -R makes it a replica",
                f"run `cluster.add_node({self.state.name!r}, initdb=True)`",
            ]
            reason = "its data directory holds no database"
            raise ClusterError(reason, node=self.state.name, remedy=[make_text_remedy(text) for text in remedies])

    @property
    def socket_folder(self) -> str | None:
        """The folder of the server's Unix socket, which only the server's user can enter; None without a socket."""
        file = self._socket_file
        return str(file.parent) if file and (file.exists() or not self.running()) else None

    @property
    def _socket_file(self) -> Path | None:
        file = self.state.folder / f".s.PGSQL.{self.state.port}"
        # Use no socket if its path is too long (103 bytes on macOS, 107 on Linux), or has a comma or a quote: libpq
        # treats a comma as a separator of hosts.
        return file if len(bytes(file)) <= 103 and not set(str(file)) & set(',"') else None

    def pid(self) -> int | None:
        """Return the postmaster's pid; None if it is not running."""
        process = processes.find_postmaster(self.state.data_directory)
        return process.pid if process else None

    def running(self) -> bool:
        return processes.find_postmaster_to_observe(self.state.data_directory) is not None

    def start(self) -> None:
        """Start the server in its previous role, without waiting until it accepts connections (`Node._wait_ready`).

        A running server is left alone, and a paused one is resumed. Raises ClusterError if the port is taken or the
        settings are rejected.
        """
        postmaster = processes.find_postmaster(self.state.data_directory)
        if postmaster is not None:
            if postmaster.status() == psutil.STATUS_STOPPED:
                self.resume()
            return
        self.check_has_data()
        self._remove_crash_leftovers()
        # The user decides whether the base backup in a standalone node becomes a replica.
        if not self.is_standalone and (self.state.data_directory / _BACKUP_LABEL).exists():
            self.write_file("standby.signal", "")
        try:
            check_port_free(self.state.name, self.state.port, self.cluster)
        except ClusterError as error:
            if self.can_change_port and self.cluster:
                move = Remedy("up", "moves it to another port with its data", name=self.cluster)
                error.remedies = (move, *error.remedies)
            raise
        self.write_settings()
        mark_effect()
        pid = processes.launch_detached(self._command(), self.account, self.state.log_file, self.state.folder)
        # Wait for postmaster.pid, which appears shortly after the process: until then `running` returns False.
        deadline = time.monotonic() + 30.0
        while processes.read_postmaster_pid(self.state.data_directory) != pid:
            processes.reap_children()
            if not psutil.pid_exists(pid) or time.monotonic() > deadline:
                raise ClusterError("the server did not start", node=self.state.name, log_tail=self.log_tail())
            time.sleep(0.002)
        if quota := cpu_quota.find_quota(self.state.data_directory):
            quota.enforce(pid)

    def write_settings(self) -> None:
        """Install configs/postgresql/ and the experiment's settings in the node's folder, and validate them.

        The user's edits of the installed files are kept. Raises ClusterError with the server's own message if it would
        reject them.
        """
        role, extra_hba = "primary" if self.starts_as_primary else "replica", self.state.folder / _EXTRA_HBA_FILE
        extra_rules = extra_hba.read_text(encoding="utf-8") if extra_hba.exists() else ""
        postgresql_conf, pg_hba_conf = config_files.render_postgresql_conf(role), config_files.render_pg_hba_conf(role)
        pg_hba_conf += extra_rules + self._manager_hba_rules
        for name, text in (("postgresql.conf", postgresql_conf), ("pg_hba.conf", pg_hba_conf)):
            edited_files.install_keeping_edits(self.state.folder / name, text.encode(), self.account)
        self.write_experiment_settings()
        # Validate with `postgres -C`, which reads the whole configuration, prints one value and exits.
        command = [*self._command(), "-C", "max_connections"]
        result = processes.run_as_server_account(command, self.account, self.state.folder)
        if result.returncode:
            raise ClusterError("the server rejects its settings", node=self.state.name, log_tail=result.stderr)

    def write_experiment_settings(self) -> None:
        """Write `settings` to the node's experiment.conf, without validating them."""
        file = self.state.folder / config_files.EXPERIMENT_FILE
        server_account_files.replace_file(file, conf_files.render_settings(self.settings), self.account)
        self._write_settings_for_backups()

    def _write_settings_for_backups(self) -> None:
        """Repeat the server's settings inside its data directory, so that pg_ctl can start a base backup of it.

        labkit's servers read the postgresql.conf in the node's folder, which no base backup includes.
        """
        own_conf = self.state.folder / "postgresql.conf"
        initdb_conf = self.read_file("postgresql.conf", 0, 2**20)
        if not initdb_conf.startswith(b"# ---") or not own_conf.exists():  # an HA manager writes a file of its own
            return
        text = own_conf.read_text(encoding="utf-8", errors="replace") + conf_files.render_settings(self.settings)
        lines = [
            f"{line}\n"
            for line in text.split("\n")
            if any(not _NOT_FOR_BACKUPS.fullmatch(name) for name in config_files.parse_settings(line))
        ]
        self.write_file(_BACKUP_SETTINGS_FILE, "".join(["# Written by labkit, for copies of this server.\n", *lines]))
        if _BACKUP_SETTINGS_FILE.encode() not in initdb_conf:
            self.write_file("postgresql.conf", f"include_if_exists = '{_BACKUP_SETTINGS_FILE}'\n", append=True)

    def read_auto_conf(self) -> dict[str, str]:
        """Return the settings in postgresql.auto.conf, where ALTER SYSTEM and pg_basebackup -R write."""
        return parse_auto_conf(self.read_file(_AUTO_CONF, 0, 2**20).decode(errors="replace"))

    def update_auto_conf(self, changes: Mapping[str, str | None]) -> None:
        """Do what ALTER SYSTEM does, for a stopped server. A value of None resets that setting."""
        lines = self.read_file(_AUTO_CONF, 0, 2**20).decode(errors="replace").splitlines()
        kept = "".join(f"{line}\n" for line in lines if not config_files.parse_settings(line).keys() & changes.keys())
        values = {name: value for name, value in changes.items() if value is not None}
        if changes:
            self.write_file(_AUTO_CONF, kept + conf_files.render_settings(values))

    def reset_recovery_target(self) -> None:
        """Reset the recovery_target settings that a base backup has inherited, which would end its replay at once."""
        self.update_auto_conf({name: None for name in self.read_auto_conf() if name.startswith("recovery_target")})

    def add_hba_lines(self, lines: str) -> None:
        """Add permanent lines to pg_hba.conf, effective at the next reload. Can fail like `write_settings`."""
        server_account_files.replace_file(self.state.folder / _EXTRA_HBA_FILE, lines, self.account)
        self.write_settings()

    def change_upstream_port(self, old_port: int, new_port: int) -> None:
        """Replace `old_port` by `new_port` in this server's primary_conninfo, whether or not it is running."""
        file = self.state.data_directory / _AUTO_CONF
        before = file.read_text(encoding="utf-8") if file.exists() else ""
        after = re.sub(rf"(?m)^(primary_conninfo\b.*\bport='*){old_port}\b", rf"\g<1>{new_port}", before)
        if after != before:
            self.write_file(_AUTO_CONF, after)
            self.reload()

    def reload(self) -> None:
        """Send SIGHUP to the server, if it runs."""
        if postmaster := processes.find_postmaster(self.state.data_directory):
            processes.signal_all([postmaster], signal.SIGHUP)

    def _command(self) -> list[str]:
        folder = self.state.folder
        options = {
            "data_directory": self.state.data_directory,  # overrides a file that postgresql.conf includes
            "config_file": folder / "postgresql.conf",
            "hba_file": folder / "pg_hba.conf",
            "port": self.state.port,
            "listen_addresses": HOST,
            "unix_socket_directories": f'"{folder}"' if self._socket_file else "",
            "cluster_name": self.state.name,
        }
        arguments = [word for name, value in options.items() for word in ("-c", f"{name}={value}")]
        return [str(self.binaries / "postgres"), "-D", str(self.state.data_directory), *arguments]

    def stop(self, mode: StopMode = "fast") -> None:
        """Stop the server and wait until it has exited. Raises WaitTimeout."""
        process = processes.find_postmaster(self.state.data_directory)
        if process is None:
            return
        members = processes.list_process_tree(process)
        mark_effect()
        processes.signal_all([process], _SIGNALS[mode])
        self.locate_stop_marker().write()
        # Resume the processes in case they are frozen, or they would not handle the shutdown signal.
        processes.signal_all(members, signal.SIGCONT)
        processes.wait_for_exit([process], STOP_DEADLINE_S, f"{self.state.name} (stop mode {mode})")

    def kill(self, scope: KillScope = "tree") -> SignalTiming:
        """Send SIGKILL to all server processes at once, or only to the postmaster, and wait for their exit.

        With the scope `postmaster`, the backends live on briefly until each one notices. Raises ClusterError if the
        server is not running.
        """
        process = self._require_postmaster()
        if scope == "postmaster":
            members, timing = [process], signal_simultaneously([process], signal.SIGKILL)
        else:
            members, timing = processes.signal_tree(process, signal.SIGKILL)
        self.locate_stop_marker().write()
        processes.wait_for_exit(members, 10.0, self.state.name)
        shared_memory.release_server_segments(self.state.data_directory)
        return timing

    def locate_stop_marker(self) -> StopMarker:
        """Return the marker for the server's last start, at which the postmaster has written postmaster.opts."""
        started_ns = 0
        with contextlib.suppress(OSError):
            started_ns = (self.state.data_directory / "postmaster.opts").stat().st_mtime_ns
        return StopMarker(self.state.folder / "stopped", str(started_ns))

    def kill_orphaned_backends(self) -> bool:
        """Kill backends that outlived their postmaster; return whether there were any. Raises WaitTimeout."""
        data = self.state.data_directory
        shared_memory.release_server_segments(data)  # frees the memory if all backends have already exited
        if self.running() or not shared_memory.is_segment_in_use(data):
            return False
        killed_any = processes.kill_processes_in_folder(data)
        # A backend whose working directory cannot be read is not found, but it is still attached to shared memory.
        wait_until(
            lambda: shared_memory.count_attached_processes(data) == 0,
            _ORPHAN_EXIT_DEADLINE_S,
            f"the orphaned backends of {self.state.name} to exit; labkit may not inspect their processes",
        )
        return killed_any

    def pause(self) -> SignalTiming:
        """Send SIGSTOP to all server processes: connections stay open but get no response. Raises ClusterError."""
        return processes.signal_tree(self._require_postmaster(), signal.SIGSTOP)[1]

    def is_paused(self) -> bool:
        with contextlib.suppress(psutil.NoSuchProcess):
            process = processes.find_postmaster_to_observe(self.state.data_directory)
            return process is not None and process.status() == psutil.STATUS_STOPPED
        return False

    def resume(self) -> None:
        """Send SIGCONT to all server processes. Raises ClusterError if the server is not running."""
        members = processes.list_process_tree(self._require_postmaster())
        mark_effect()
        processes.signal_all(members[::-1], signal.SIGCONT)

    def describe_location(self) -> Mapping[str, str | int | None]:
        process = processes.find_postmaster_to_observe(self.state.data_directory)
        pid = process.pid if process else None
        return {"pid": pid, "data_directory": str(self.state.data_directory), "log": str(self.state.log_file)}

    def log_tail(self, lines: int = 20) -> str:
        """Return the last lines of the server log; empty if there are none."""
        return files.read_tail(self.state.log_file, lines)

    @property
    def unmeasured_metrics(self) -> Mapping[str, str]:
        with OptionalReading():
            return resource_usage.explain_unmeasured_metrics(self.pid())
        return resource_usage.explain_unmeasured_metrics(None)

    def read_resource_usage(self) -> ResourceUsage:
        """Return the resource usage of the server's processes so far. Raises ClusterError if it is not running."""
        try:
            usage = self._require_meter().read()
        except psutil.NoSuchProcess:
            self._meter = None
            raise self._make_not_running_error() from None
        if (quota := cpu_quota.find_quota(self.state.data_directory)) and quota.is_enforced:
            return dataclasses.replace(usage, cpu_limit=quota.cpus, throttled_s=quota.throttled_s)
        return usage

    def _require_meter(self) -> resource_usage.UsageMeter:
        # Reuse the meter: finding the postmaster again for every reading would double the cost.
        if self._meter is None or not self._meter.process.is_running():
            self._meter = resource_usage.UsageMeter(self._require_postmaster())
        return self._meter

    def open_task_reader(self, controls: Mapping[str, EmbeddedServer]) -> PostmasterTaskReader:
        """Return a reader of these servers' tasks. Raises ClusterError unless the system is Linux."""
        return PostmasterTaskReader({name: server._require_meter for name, server in controls.items()})

    def set_cpu_limit(self, cpus: float | None) -> None:
        """Set a CPU quota that lasts as long as this Python process; None lifts it. Raises ClusterError."""
        cores = machine.count_cores()
        if cpus is None:
            cpu_quota.remove_quota(self.state.data_directory)
        elif MIN_CPUS <= cpus <= cores:
            cpu_quota.apply_quota(self.state.data_directory, self.pid(), cpus)
        else:
            reason = f"the node cannot be limited to {cpus:g} CPUs: use {MIN_CPUS} to {cores}"
            raise ClusterError(reason, node=self.state.name)

    def cpu_limit(self) -> float | None:
        quota = cpu_quota.find_quota(self.state.data_directory)
        return quota.cpus if quota and quota.cpus < machine.count_cores() else None

    def disk_usage(self) -> Mapping[str, int]:
        return resource_usage.measure_disk_usage(self.state.data_directory)

    # --- SupportsOfflineFileAccess --------------------------------------------------------------------------------

    @property
    def data_directory_path(self) -> str:
        return str(self.state.data_directory)

    def write_file(self, name: str, text: str, *, append: bool = False) -> None:
        path = self.state.data_directory / name
        try:
            existing = path.read_bytes() if append and path.exists() else b""
            server_account_files.replace_file(path, existing + text.encode(), self.account)
        except OSError as error:
            raise ClusterError(f"{path} cannot be written ({error.strerror})", node=self.state.name) from error

    def remove_file(self, name: str) -> None:
        path = self.state.data_directory / name
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            raise ClusterError(f"{path} cannot be deleted ({error.strerror})", node=self.state.name) from error

    def list_files(self, folder: str) -> list[str]:
        try:
            return [path.name for path in (self.state.data_directory / folder).iterdir()]
        except OSError as error:
            raise ClusterError(
                f"{self.state.data_directory / folder}: {error.strerror}", node=self.state.name
            ) from error

    def read_file(self, name: str, offset: int, length: int) -> bytes:
        try:
            with (self.state.data_directory / name).open("rb") as file:
                file.seek(offset)
                return file.read(length)
        except FileNotFoundError:
            return b""
        except OSError as error:
            raise ClusterError(f"{self.state.data_directory / name}: {error.strerror}", node=self.state.name) from error

    def has_program(self, program: str) -> bool:
        """Return whether this PostgreSQL build includes `program`; some builds have only the server."""
        return has_program(self.binaries, program)

    def check_base_backup(self, primary: sql.Connection) -> None:
        """Raise ClusterError if a base backup of `primary` cannot be restored on this machine."""
        low_level_backup.check_no_tablespaces(primary, self.state.name)

    def take_base_backup(self, primary: sql.Connection, settings: Mapping[str, str]) -> None:
        """Take a base backup without pg_basebackup. Raises ClusterError."""
        try:
            low_level_backup.take_base_backup(primary, self.state.data_directory, self.account, settings)
        except OSError as error:
            raise ClusterError(f"the primary cannot be copied: {error}", node=self.state.name) from error

    def run_program(self, name: str, *arguments: str, password: str = "") -> str:
        """Run one of PostgreSQL's programs as the server's user, and return its output. Raises ClusterError."""
        if not self.has_program(name):
            raise ClusterError(f"there is no {name} in {self.binaries}", node=self.state.name)
        extra = {"PGPASSWORD": password} if password else None
        command = [str(self.binaries / name), *arguments]
        result = processes.run_as_server_account(command, self.account, self.state.folder, extra)
        if result.returncode:
            output = result.stderr or result.stdout
            raise ClusterError(f"{name} failed (exit {result.returncode})", node=self.state.name, log_tail=output)
        return result.stdout

    def run_single_user(self, statements: str) -> str:
        """Run one statement per line in a stopped primary with `postgres --single`, and return the output.

        Raises ClusterError.
        """
        options = ["-c", "exit_on_error=on", "-c", "synchronous_commit=local"]  # no replica can connect
        command = [str(self.binaries / "postgres"), "--single", *self._build_config_arguments(), *options, "template1"]
        result: subprocess.CompletedProcess[str] = subprocess.run(
            **self.account.subprocess_arguments(command),
            input=statements,
            cwd=self.state.folder,
            env=processes.build_server_environment(),
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            check=False,
        )
        if result.returncode:
            raise ClusterError("the server failed in single-user mode", node=self.state.name, log_tail=result.stderr)
        return result.stdout

    def read_setting(self, name: str) -> str:
        """Read a setting from the configuration files. Raises ClusterError on failure or without a data directory."""
        # Check that the data directory exists. `postgres -C` succeeds without it, because postgresql.conf is stored
        # elsewhere, but it would then miss any change by ALTER SYSTEM.
        if "PG_VERSION" not in self.list_files("."):
            raise ClusterError("its data is gone", node=self.state.name)
        return self.run_program("postgres", *self._build_config_arguments(), "-C", name).strip()

    def _build_config_arguments(self) -> list[str]:
        """Return the command-line arguments with which `postgres` finds this server's settings."""
        return self._command()[1:]

    def copy_data_directory_to(self, folder: Path) -> None:
        """Copy the data directory, preserving owner and modes.

        Raises BadInput if `folder` exists, and ClusterError if the copy fails.
        """
        with files.create_folder_atomically(folder, f"a copy of {self.state.name}") as target:
            command = ["cp", "-Rp", f"{self.state.data_directory}/.", str(target)]
            result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
            if result.returncode:
                reason = f"its data cannot be copied: {result.stderr.strip().splitlines()[-1]}"
                raise ClusterError(reason, node=self.state.name)
            (target / "postmaster.pid").unlink(missing_ok=True)  # PostgreSQL may refuse to start if it exists

    def delete_data_directory(self) -> None:
        """Delete the data directory. Raises ClusterError if the server runs."""
        if self.running():
            remedy = make_text_remedy("stop it before its data is deleted")
            raise ClusterError("the server is running", node=self.state.name, remedy=remedy)
        # A killed labkit process may have left a program, such as pg_basebackup, running in the node's folder.
        processes.kill_processes_in_folder(self.state.folder)
        server_account_files.delete_data_directory(self.state.data_directory, self.account)

    # --- SupportsFileDamage ---------------------------------------------------------------------------------------

    @property
    def owner_uid(self) -> int:
        return self.account.uid

    def run_shell_script(self, script: str) -> None:
        """Run a shell script in the data directory. Raises ClusterError if it fails.

        The script runs as the user who started labkit, which need not be root. Only the Docker provider uses root.
        """
        command = ["/bin/sh", "-ec", script]
        result = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            cwd=self.state.data_directory,
            capture_output=True,
            text=True,
            check=False,
            timeout=20,
        )
        if result.returncode:
            raise ClusterError(result.stderr.strip() or f"exit {result.returncode}", node=self.state.name)

    def _require_postmaster(self) -> psutil.Process:
        process = processes.find_postmaster(self.state.data_directory)
        if process is None:
            raise self._make_not_running_error()
        return process

    def _make_not_running_error(self) -> ClusterError:
        return ClusterError("the server is not running", node=self.state.name, log_tail=self.log_tail(5))

    def _remove_crash_leftovers(self) -> None:
        """Kill a crashed server's leftover processes, and remove the pid and socket files that would block a start."""
        pid_file = self.state.data_directory / "postmaster.pid"
        if pid_file.exists():
            processes.kill_processes_in_folder(self.state.data_directory)
            pid_file.unlink(missing_ok=True)
        # Remove the socket and its lock file. If the pid in that file has been reused, PostgreSQL refuses to start.
        for socket_file in self.state.folder.glob(".s.PGSQL.*"):
            socket_file.unlink()

    def _restrict_to_server_account(self, path: Path) -> None:
        """Make the server's user the owner of a file, and its only reader."""
        path.chmod(0o600)
        self.account.chown(path)


def parse_auto_conf(text: str) -> dict[str, str]:
    """Return the settings in the text of a postgresql.auto.conf."""
    return {name: value.replace("\\\\", "\\") for name, value in config_files.parse_settings(text).items()}


def require_embedded_server(node: Node, operation: str) -> EmbeddedServer:
    """Return the node's EmbeddedServer. Raises ClusterError, which names `operation`, for another provider's node."""
    if not isinstance(node.control, EmbeddedServer):
        raise ClusterError(
            f"{operation} needs embedded servers, whose programs and files are on this machine",
            remedy=make_text_remedy("use a cluster from `labkit.up(NAME)`, without `provider`"),
        )
    return node.control


def get_embedded_server(node: Node) -> EmbeddedServer:
    """Return the EmbeddedServer that controls a node of an embedded cluster."""
    assert isinstance(node.control, EmbeddedServer)
    return node.control
