"""A base backup of a stack's primary in a temporary Docker volume, from which `undo_failover` refills the replicas.

Each step is a shell script in a sidecar container. The scripts run as root, and need only busybox.
"""

import contextlib
import hashlib
from collections.abc import Mapping, Sequence
from typing import Any

from psycopg.conninfo import make_conninfo

from labkit._internal.remedies import make_text_remedy
from labkit._internal.secret_masking import redact_passwords
from labkit.clusters.providers.compose import servers
from labkit.clusters.providers.compose.data_directory import ServerControlWithFiles, build_sidecar_options
from labkit.clusters.providers.compose.project import read_environment
from labkit.clusters.providers.docker import engine
from labkit.clusters.providers.docker.sidecar_image import find_sidecar_image
from labkit.errors import ClusterError

_SUCCESS = "labkit: the script has succeeded"
# The room for the WAL in a backup.
_MARGIN_KIB = 128 * 1024

_MEASURE = """
rm -rf /labkit-backup/data
du -skc "$DATA/base" "$DATA/global" 2>/dev/null | tail -n 1 | cut -f 1
for folder in "$DATA" /labkit-backup; do
  [ -d "$folder" ] || folder=${folder%/*}
  set -- $(stat -fc '%a %S' "$folder"); echo $(($1 * $2 / 1024))
done
ls "$DATA/pg_tblspc" 2>/dev/null | wc -l"""
# --wal-method=fetch needs only one WAL sender. The caller's slot keeps the WAL until it is fetched.
_TAKE = """
rm -rf /labkit-backup/data
export PGPASSFILE=/labkit-backup/pgpass PATH="$PROGRAMS:$PATH"
umask 077; printf %s "$PASSFILE_TEXT" >"$PGPASSFILE"
pg_basebackup -d "$CONNINFO" -D /labkit-backup/data --wal-method=fetch --checkpoint=fast --no-sync --no-manifest -w"""
# Only PostgreSQL's own folders are replaced. pg_control goes first and returns last, so a partial copy cannot start.
_REFILL = """
test -s /labkit-backup/data/global/pg_control
[ -d "$DATA" ] || { mkdir -m 700 "$DATA"; chown "$(stat -c %u:%g "${DATA%/*}")" "$DATA"; }
cd "$DATA"
owner=$(stat -c %u:%g .)
copy() { rm -rf "./$1"; cp -R "/labkit-backup/data/$1" .; chown -Rh "$owner" "./$1"; }
rm -rf global postmaster.pid promote recovery.signal backup_label.old
[ -e standby.signal ] || { : >standby.signal; chown "$owner" standby.signal; }
for path in /labkit-backup/data/*; do
  name=${path##*/}
  case "/$MOUNTED/global/" in *"/$name/"*) continue ;; esac
  case $name in
    pg_*.* | pg_log) ;;
    base | pg_* | backup_label) copy "$name" ;;
  esac
  [ -e "$name" ] || copy "$name"
done
case "/$MOUNTED/" in */postgresql.auto.conf/*) ;; *) printf %b "$AUTO_CONF" >postgresql.auto.conf ;; esac
copy global"""
_EMPTY = """
test -s /labkit-backup/data/global/pg_control
[ -z "$MOUNTED" ] || { echo "its entrypoint needs an empty data directory, but $MOUNTED is mounted there"; exit 1; }
find "$DATA/" -mindepth 1 -maxdepth 1 -exec rm -rf {} +"""


class BaseBackup:
    """The temporary base backup of `primary`. Its volume has a fixed name, so a later process can remove it."""

    def __init__(self, primary: ServerControlWithFiles) -> None:
        self._primary = primary
        owner = f"{primary.cluster} {primary.server.system_identifier}"
        self._volume = f"labkit-undo-{hashlib.sha256(owner.encode()).hexdigest()[:12]}"

    def check_is_possible(self, replicas: Sequence[ServerControlWithFiles]) -> None:
        """Raise ClusterError if the primary has tablespaces or no usable image, or if a disk lacks the space."""
        self._primary.check_image()
        size_kib, _, docker_free_kib, tablespaces = self._measure(self._primary)
        if tablespaces:
            raise ClusterError("labkit cannot copy a server that has tablespaces", node=self._primary.name)
        disks = {}
        for replica in replicas:
            own_kib, free_kib, _, _ = self._measure(replica)
            disks[f"the disk of {replica.name}"] = (max(0, size_kib - own_kib) + _MARGIN_KIB, free_kib)
        growth_kib = sum(needed for needed, _ in disks.values())  # the replicas are usually on Docker's disk too
        disks["Docker's disk"] = (size_kib + _MARGIN_KIB + growth_kib, docker_free_kib)
        shortages = [
            f"{needed // 1024:,} MiB on {disk}, which has {free // 1024:,} MiB free"
            for disk, (needed, free) in disks.items()
            if needed > free
        ]
        if shortages:
            remedy = make_text_remedy("free some space; `docker system df` shows what Docker uses")
            raise ClusterError(f"the undo needs {', and '.join(shortages)}", remedy=remedy)

    def take(self, client: ServerControlWithFiles, keywords: Mapping[str, Any]) -> None:
        """Run pg_basebackup with these libpq keywords, from the address of `client`. Raises ClusterError.

        A sidecar with an address of its own might not pass pg_hba.conf, and could take that of a stopped node.
        """
        container = client.container()
        environment, login = read_environment(container), {"connect_timeout": 10, **keywords}
        passfile = login.pop("passfile", "") or environment.get("PGPASSFILE", "/var/lib/postgresql/.pgpass")
        variables = {
            "PGPASSWORD": login.pop("password", "") or environment.get("PGPASSWORD", ""),
            "PASSFILE_TEXT": servers.read_small_file(container, passfile).decode(errors="replace"),
            "CONNINFO": make_conninfo("", **login | {"application_name": "labkit_undo"}),
            "PROGRAMS": self._primary.find_programs_folder(),
        }
        network = container.attrs["HostConfig"]["NetworkMode"]
        if network != "host" and not network.startswith("container:"):
            network = f"container:{container.id}"
        self._run(self._primary, _TAKE, variables, network_mode=network, network_disabled=False, volumes_from=[])

    def refill(self, replica: ServerControlWithFiles, auto_conf: bytes) -> None:
        """Replace the data of a stopped replica. Its configuration files, mounts and owner stay."""
        self._run(replica, _REFILL, {"AUTO_CONF": "".join(f"\\0{byte:03o}" for byte in auto_conf)})

    def empty(self, replica: ServerControlWithFiles) -> None:
        """Empty the data directory of a stopped replica whose entrypoint insists on taking its own base backup."""
        self._run(replica, _EMPTY, {})

    def remove(self) -> None:
        """Remove the volume, and any sidecar that still uses it because an earlier undo was killed."""
        engine.remove_temporary_volume(self._primary.container(), self._volume)

    def _measure(self, control: ServerControlWithFiles) -> list[int]:
        """Return the KiB of a node's data, free on its disk and free on Docker's, and the number of tablespaces."""
        return [int(word) for word in self._run(control, _MEASURE, {}).split()[-4:]]

    def _run(self, control: ServerControlWithFiles, script: str, variables: Mapping[str, str], **options: Any) -> str:
        container = control.container()
        assert container.client is not None
        paths = {"DATA": control.data_directory_path, "MOUNTED": "/".join(control.list_mounted_entries())}
        options["image"] = find_sidecar_image(container) or find_sidecar_image(self._primary.container())
        with engine.translate_errors(control.name):
            sidecar = container.client.containers.create(
                command=["-ec", f"exec 2>&1{script}\necho {_SUCCESS}"],
                entrypoint=["sh"],
                user="0",
                environment={"LC_ALL": "C", **paths, **variables},
                volumes=[f"{self._volume}:/labkit-backup"],
                **build_sidecar_options(container) | options,
            )
            # The sidecar removes itself, with its exit code and log, so read its output as it runs.
            with contextlib.closing(sidecar.attach(stream=True)) as stream:
                sidecar.start()
                output, success, _ = b"".join(stream).decode(errors="replace").partition(_SUCCESS)
        if not success:
            message = " ".join(output.split())[-1000:] or "the sidecar container was stopped"
            raise ClusterError(redact_passwords(message, control.list_secrets()), node=control.name)
        return output
