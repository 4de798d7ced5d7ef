"""The project that lab 4 measures: the example's containers, the moves of the reads, and the stored runs."""

from __future__ import annotations

import tempfile
from collections.abc import MutableMapping, Sequence
from typing import Any
from urllib.parse import urlsplit

from labkit._internal.progress import print_notice, wait_for_enter
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.providers.compose import saved_settings
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.clusters.system import containerization, external_commands
from labkit.course.labs.own_stack import second_backend
from labkit.course.labs.own_stack.discovery import api_discovery, backend_ports, rejected_requests
from labkit.course.labs.own_stack.discovery.backend_api import (
    BackendApi,
    mask_text,
)
from labkit.course.labs.own_stack.example_stack import DEFAULT_URL, compose_example
from labkit.course.labs.own_stack.step_runs import KILL_MODES, StoredRuns, make_label, name_quota_step, name_step
from labkit.errors import BadInput
from labkit.kit.measuring.notebook_runs import SERIES_NAMES
from labkit.results.store import Run

MODES = ("both", *KILL_MODES)
IN_TURNS = "in turns"
_RUN_ON_HOST = (
    "the command ran in labkit's container, which may not see your project's folder; "
    'in JupyterLab, set {} = "", and run the command on the host when the lab asks you to'
)


class LabProject:
    """The state and the operations that the read loads and the loss experiments share."""

    def __init__(
        self,
        project: str | Sequence[str],
        url: str | None,
        mode: str,
        *,
        allow_undo: bool,
        example: str,
        before_url: str | None = None,
    ) -> None:
        problems = find_mode_and_consent_problems(mode, allow_undo)
        if problems := problems + find_before_url_conflicts(before_url, project):
            raise BadInput(problems)
        self._before_url = before_url or ""
        self._checked_step = ""  # the step whose nodes served the reads at the last check, unless they moved since
        self.name, self.modes = project or example, ["async", "ANY 1"] if mode == "both" else [mode]
        self._is_example, self._url, self._allow_undo = not project, url or DEFAULT_URL, allow_undo
        self._unfinished_steps: set[str] = set()  # only saved copies keep their steps here
        self._evidence: dict[str, list[object]] = {}
        self._omitted_modes: list[str] = []
        self._failover_warning = ""
        self._parameters: MutableMapping[str, Any] = {}
        self._found_api: BackendApi | None = None

    def start_example(self) -> None:
        """Start the example afresh, unless the lab measures the user's project."""
        self._compose_example("down --volumes")
        self._compose_example("up --build --detach --wait")

    def remove_example(self) -> None:
        """Delete the example with its data, unless the lab measures your project. Name the removal of `before_url`."""
        self._compose_example("down --volumes")
        if self._before_url:
            print_notice(second_backend.describe_removal(self._before_url))

    def _compose_example(self, command: str, read_from: str = "primary") -> None:
        if self._is_example:
            compose_example(str(self.name), command, BACKEND_PORT=str(urlsplit(self._url).port), READ_FROM=read_from)

    def direct_reads(self, target: str, command: str) -> None:
        """Make the backend read from the "primary" or the "replicas". `command` moves the reads to the replicas."""
        self._checked_step = ""
        if command:
            if target == "replicas":
                run_command("move_reads", command)
        elif self._is_example:
            self._compose_example("up --no-build --detach --wait --no-deps backend", target)
        else:
            try:
                wait_for_enter(f"Make your backend read from the {target}, restart it if necessary, and press Enter. ")
            except (NotImplementedError, EOFError):
                raise BadInput("move_reads: papermill cannot wait for you; give a command to move the reads") from None

    def move_reads_back(self, command: str) -> None:
        """Run the shell command that restarts the backend with its reads on the primary, unless it is empty.

        A registration may read from a replica, and a kill may have ended the backend. Raises BadInput if it fails.
        """
        self._checked_step = ""
        if command:
            run_command("move_reads_back", command)

    def describe_move(self, command: str) -> str:
        """Return the masked command that moved the reads as Markdown, or "" if the user moved them by hand."""
        if self._is_example and not command:
            command = "READ_FROM=replicas docker compose up --detach --no-deps backend"
        return f"```sh\n{self.mask(command)}\n```" if command else ""

    @staticmethod
    def mask(text: str) -> str:
        """Replace the passwords and tokens in a command or a request with asterisks."""
        return mask_text(text)

    def _find_api(self, stack: ComposeCluster, parameters: MutableMapping[str, Any]) -> BackendApi:
        """Restore the settings and CPU limits that an aborted run left, and find the parameters that are None."""
        saved_settings.restore_cpu_limits(stack)
        saved_settings.restore_replication_settings(stack)
        self._parameters = parameters  # not a copy: a saved copy passes its variables, which the user may change
        startup_s = rejected_requests.RESTART_DEADLINE_S if parameters.get("move_reads_back") else 0
        earlier_urls = backend_ports.list_client_urls(stack) if startup_s and not parameters.get("url") else []
        self.move_reads_back(parameters.get("move_reads_back", ""))
        api = api_discovery.find_api(stack, parameters, startup_s, earlier_urls=earlier_urls)
        print_notice(str(api))
        self._found_api = api
        return api

    def label(self, step: str, pair: int = 1) -> str:
        """Return the default label of a step's runs: "before", "after" or a mode. A checksum names the project.

        In `labkit.collect`, all pairs have the same series.
        """
        label = make_label(self.name, name_step(step, pair))
        SERIES_NAMES[label] = IN_TURNS if step == "after" and self._before_url else step
        return label

    def open_runs(self) -> tuple[dict[str, list[Run]], dict[str, Run], dict[str, Run]]:
        """Open this project's newest stored runs: the read loads, the loads with a CPU quota, and the kills.

        The first dict has a list for "before" and "after", and for later pairs "before 2" and so on. The second has a
        run for each of those two steps, and the third a write load for each mode. A step that did not end is left out.
        """
        stored = StoredRuns(self.name)
        reads, limited, kills = stored.find_reads(), stored.find_quota_runs(), stored.find_kills()
        if steps := [*reads, *map(name_quota_step, limited), *kills]:
            print_notice(f"This project has stored runs, which each step replaces as it runs: {', '.join(steps)}.")
        return reads, limited, kills


def run_command(parameter: str, command: str) -> None:
    with tempfile.TemporaryFile("a+", errors="replace") as log:  # a backend in the background would hold a pipe open
        status = external_commands.run_without_terminal(command, shell=True, stdout=log, stderr=log).returncode
        log.seek(0)
        if output := log.read().strip():
            print_notice("\n".join(map(LabProject.mask, output.splitlines())))
    if status:
        on_host = make_text_remedy(_RUN_ON_HOST.format(parameter))
        remedies = [on_host] if containerization.read_container_id() else []
        raise BadInput(f"{parameter}: the command ended with status {status}", remedy=remedies)


def find_mode_and_consent_problems(mode: object, allow_undo: object) -> list[str]:
    """Return the problems of the lab's parameters `mode` and `allow_undo`."""
    problems = [] if mode in MODES else [f"mode: {mode!r} is not one of {', '.join(map(repr, MODES))}"]
    if allow_undo not in (True, False):
        problems.append(f"allow_undo: expected True or False, not {allow_undo!r}")
    return problems


def find_before_url_conflicts(before_url: str | None, project: object, repeats: int = 1) -> list[str]:
    """Return the problems that `before_url` has with the lab's other parameters."""
    problems = []
    if before_url and not project:
        problems.append("before_url: the lab recreates the example; start the stack yourself, and set `project`")
    if before_url and repeats > 1:
        problems.append("before_url: the turns already give a confidence interval; set repeats = 1")
    return problems
