"""One execution of a lab on a Compose project: the student's, or else the example."""

from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from labkit._internal.notebook_context import is_interactive_notebook
from labkit._internal.notices import print_notice
from labkit._internal.progress import Progress
from labkit.clusters.providers.compose import saved_settings
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.clusters.providers.provider_metadata import ProviderName
from labkit.clusters.system import local_ports
from labkit.errors import ClusterError
from labkit.kit.backend.discovery.backend_api import API_PARAMETERS, DEFAULT_URL
from labkit.kit.backend.statement_logging import restore_statement_logging
from labkit.labs.base_job import BaseJob
from labkit.labs.lab_parameters import ComposeLab, has_default_name
from labkit.labs.lab_reservation import RESERVATIONS
from labkit.labs.own_stack.example_stack import compose_example

_EXAMPLE_START_S = 30


class StackJob(BaseJob):
    """One execution of a lab on a Compose project; from `labkit.start_lab`."""

    def __init__(self, key: tuple[ProviderName, str], p: ComposeLab, namespace: Mapping[str, Any]) -> None:
        super().__init__(key, p, namespace)
        self._project, self._is_example = p.project or p.cluster_name, not p.project
        self._example_url = p.url or DEFAULT_URL
        if self._is_example and self._example_url == DEFAULT_URL and not has_default_name(p):
            self._choose_free_port()

    def start_example(self) -> str:
        """Start the example afresh, and return its project's name. The first start downloads two images."""
        with Progress("starting the example", 0, "", about_s=_EXAMPLE_START_S):
            self._compose_example("down --volumes")
            if self._example_url == DEFAULT_URL:
                try:
                    local_ports.check_port_free("backend", urlsplit(DEFAULT_URL).port or 0)
                except ClusterError:  # as while another lab's kernel keeps its example
                    self._choose_free_port()
            self._compose_example("up --build --detach --wait")
        return str(self._project)

    def _choose_free_port(self) -> None:
        self._example_url = RESERVATIONS[self._key].claim_example_url()
        print_notice(f"The example {self._project} uses {self._example_url}.")

    def prepare_stack(self, stack: ComposeCluster) -> dict[str, Any]:
        """Restore the settings and CPU limits that an aborted lab has left. Return the arguments of `find_backend`."""
        saved_settings.restore_cpu_limits(stack)
        saved_settings.restore_replication_settings(stack)
        restore_statement_logging(stack)
        arguments = {name: value for name, value in self.parameters.items() if name in API_PARAMETERS}
        return arguments | {"url": self._example_url} if self._is_example else arguments

    def finish(self) -> None:
        """Release the stack, and delete the example with its data; in JupyterLab, only when the kernel ends.

        Raises RunError if a run since `start_lab` meets the parameter `fail_if`.
        """
        if self._is_example and self._key in RESERVATIONS:  # Once it is released, the example may be another job's.
            is_kept = is_interactive_notebook() and RESERVATIONS[self._key].keep_example()
            if not is_kept:
                self._compose_example("down --volumes")
        super().finish()

    def _compose_example(self, command: str, read_from: str = "primary") -> None:
        if self._is_example:
            port = str(urlsplit(self._example_url).port)
            compose_example(str(self._project), command, BACKEND_PORT=port, READ_FROM=read_from)
