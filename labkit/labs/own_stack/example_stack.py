"""The example Compose project that labs 4 and 6 measure by default."""

import os
import shutil
import stat
import subprocess
import sys
from pathlib import Path

from labkit._internal import files, paths
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.reservation import marker_files, teardown_guard
from labkit.errors import ClusterError, ProviderUnavailable

_FOLDER = Path("examples", "own_stack")


def example_stack_folder() -> Path:
    """Return the folder of the example Compose project: the copy that `labkit lab` made, or else the original."""
    copy = paths.jupyter_root_folder() / _FOLDER
    return copy if (copy / "compose.yaml").is_file() else paths.project_folder() / _FOLDER


def copy_example_stack(work_folder: Path) -> None:
    """Copy the missing files of the example project into a working folder."""
    original = paths.project_folder() / _FOLDER
    for source in sorted([original, *original.rglob("*")]):
        target = work_folder / _FOLDER / source.relative_to(original)
        if target.exists() or "__pycache__" in source.parts:
            continue
        if source.is_dir():
            target.mkdir(parents=True)
        else:
            files.write_atomically(target, source.read_bytes(), durable=False)
        target.chmod(0o755 if source.is_dir() else 0o644)  # the containers read these files as the user postgres


def _is_readable_by_all(folder: Path) -> bool:
    """Return whether a container's user can read a bind mount of `folder`, unlike in a clone made with umask 077."""
    modes = [path.stat().st_mode for path in (folder, *folder.rglob("*")) if path.exists()]
    can_enter = all(mode & stat.S_IXOTH for mode in modes if stat.S_ISDIR(mode))
    return can_enter and all(mode & stat.S_IROTH for mode in modes)


def _require_compose() -> None:
    command = ["docker", "compose", "ls"]
    if not shutil.which("docker") or subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True).returncode:
        raise ProviderUnavailable("this lab needs a running Docker engine with Compose; labs 1 and 2 do not")


def has_containers_or_volumes(project: str) -> bool:
    """Return whether `docker compose down --volumes` would find anything in a project. Raises ClusterError."""
    _require_compose()
    return any(_list_containers_and_volumes(project))


def _list_containers_and_volumes(project: str) -> tuple[list[str], list[str]]:
    """Return the IDs of a project's containers, and the names of its volumes. Raises ClusterError."""
    from labkit.clusters.providers.compose.project_paths import PROJECT_LABEL
    from labkit.clusters.providers.docker.engine import Engine, translate_errors

    api, filters = Engine().client.api, {"label": f"{PROJECT_LABEL}={project}"}
    with translate_errors():
        containers, volumes = api.containers(all=True, filters=filters), api.volumes(filters=filters)["Volumes"]
    return [container["Id"] for container in containers], [volume["Name"] for volume in volumes or ()]


def compose_example(project: str, command: str, **variables: str) -> None:
    """Run a `docker compose` command on the example, with extra environment variables. Raises ClusterError."""
    _require_compose()
    # Imported late, because `labkit lab` copies the example even without the package docker.
    from labkit.clusters.providers.docker import file_volumes, health_interval, own_container, provider
    from labkit.clusters.providers.docker.engine import Engine, suggest_port_remedies

    engine, folder, environment = Engine(), example_stack_folder(), os.environ | variables
    if engine.checks_health_early:  # On other engines, `up --wait` might take a whole interval.
        environment.setdefault(health_interval.VARIABLE, health_interval.RARE_INTERVAL)
    compose = ["docker", "compose", "--project-name", project, "--project-directory", str(folder.absolute())]
    is_teardown, compose_file = command.startswith("down"), ""
    if is_teardown:
        own_container.release_network(engine, f"{project}_default")
    elif own_container.find_own_container(engine) or not _is_readable_by_all(folder / "db"):
        compose_file = file_volumes.copy_files_to_volumes(engine, compose, environment, provider.read_image_name())
        compose += ["--file", "-"]
    arguments = [*compose, *command.split()]
    done = subprocess.run(arguments, input=compose_file, cwd=folder, env=environment, capture_output=True, text=True)
    _record_containers(project)
    if done.returncode:
        other_port = make_text_remedy("choose another port with the parameter `url`, such as http://127.0.0.1:18080")
        remedies = suggest_port_remedies(done.stderr, [other_port])
        raise ClusterError(f"docker compose {command} failed", remedy=remedies, log_tail=done.stderr[-2000:])
    if is_teardown:
        file_volumes.remove_copies(engine, project)


def _record_containers(project: str) -> None:
    """Record the example's containers for the guard of a kernel, if there is one."""
    if marker_files.read_run_id_marker("docker", project, "kept") and (ids := _list_containers_and_volumes(project)[0]):
        marker_files.write_run_id_marker("docker", project, "containers", "\n".join(ids))
    else:
        marker_files.remove_markers("docker", project, "containers")


def _remove_example_of_ended_lab(project: str) -> None:
    """Delete the example, unless another data folder's lab has replaced the recorded containers with its own."""
    recorded = marker_files.read_run_id_marker("docker", project, "containers").split()
    is_of_batch_job = bool(marker_files.read_run_id_marker("docker", project, "run"))
    if is_of_batch_job or set(recorded) & set(_list_containers_and_volumes(project)[0]):
        compose_example(project, "down --volumes --timeout=1")
    marker_files.remove_markers("docker", project, "containers")


if __name__ == "__main__":  # the guard of labs 4 and 6, whose example starts afresh and so has no data to keep
    teardown_guard.run_guard_action(*sys.argv[1:], down=_remove_example_of_ended_lab)
