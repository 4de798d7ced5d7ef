"""The parameters that select a run's servers, and checks of replication modes and faults against them."""

import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, ClassVar, Self

from pydantic import ValidatorFunctionWrapHandler, field_validator

from labkit._internal.faults import PRIMARY_FAULTS, PrimaryFault
from labkit._internal.names import LOAD_TEST
from labkit._internal.sync_replication_setting import ASYNC, SyncReplicationSetting
from labkit.clusters.providers import provider_metadata
from labkit.clusters.providers.provider_metadata import (
    ATTACH,
    COMPOSE,
    PROVIDER_DECLARATIONS,
    REQUIRED_CAPABILITY,
    OfferedProviderName,
    SupportsServerControl,
    describe_missing_capabilities,
)
from labkit.errors import BadInput
from labkit.kit.parameters.base import Parameters, param
from labkit.kit.parameters.parameter_types import build_choice_conversion
from labkit.results.schema import RECORDING

AnyFault = Annotated[PrimaryFault, build_choice_conversion(*PRIMARY_FAULTS)]
SyncMode = Annotated[
    SyncReplicationSetting,
    build_choice_conversion(*map(SyncReplicationSetting.parse, (ASYNC, "FIRST 1", "ANY 1", "ANY 2"))),
]
"""The synchronous replication mode, as in `synchronous_standby_names`. `synchronous_commit` is a separate parameter."""


class ServerParameters(Parameters):
    """Parameters that select a recorded run to read, or the servers for a new run."""

    experiment: ClassVar[str]
    """The name of the experiment that these parameters belong to."""

    run_id: str = param("", "id of a recorded run to read; leave empty to start a new run", shapes_load=False)
    provider: OfferedProviderName = param(
        "embedded", "how the servers run: local processes (embedded), containers (docker) or your own (attach)"
    )
    cluster: str = param("lab", "name of the cluster; it is reused if it exists", shapes_load=False)

    @field_validator("provider", mode="wrap")
    @classmethod
    def _accept_compose_in_load_tests(cls, value: object, validate: ValidatorFunctionWrapHandler) -> Any:
        """Accept the provider of `labkit.compose` in a load test or a recording, which are given a running cluster."""
        return value if value == COMPOSE.name and cls.experiment in (LOAD_TEST, RECORDING) else validate(value)

    def required_capabilities(self) -> Mapping[type, str]:
        """Return the capabilities that this run requires of its provider, each with the parameter that requires it.

        For example: `{CpuLimitable: "budgets: limited"}`.
        """
        return {}

    def find_conflicts(self) -> list[str]:
        if PROVIDER_DECLARATIONS[self.provider] is COMPOSE:  # Compose has its own rules for a project's name.
            return []
        name_problems = [
            f"cluster: {problem}" for problem in provider_metadata.find_cluster_name_problems(self.cluster)
        ]
        return name_problems + describe_missing_capabilities(self.provider, self.required_capabilities())


class ClusterParameters(ServerParameters):
    """Parameters of an experiment on one cluster, which may already exist and may be kept afterwards."""

    replicas: int = param(2, "number of streaming replicas", low=0, high=8)
    keep_cluster: bool = param(False, "keep the cluster running afterwards, if this run started it", shapes_load=False)

    @classmethod
    def build(cls, values: Mapping[str, Any]) -> Self:
        """Parse and validate scalar values. For attached servers, `replicas` defaults to the count in LABKIT_ATTACH."""
        if values.get("provider") == ATTACH.name and values.get("replicas") is None:
            from labkit.clusters.providers.attach.connection_strings import derive_replicas_parameter  # imports psycopg

            values = {**values, **derive_replicas_parameter(os.environ)}
        return super().build(values)

    @property
    def creates_tables(self) -> bool:
        """Whether the run writes to the servers. If so, labkit checks its privileges on attached servers."""
        return True

    @property
    def seeds_users_table(self) -> bool:
        """Whether the run fills the users table."""
        return False


def find_sync_mode_problems(name: str, modes: Iterable[SyncReplicationSetting], replicas: int) -> list[str]:
    """Return a problem for each mode that waits for more replicas than exist. `name` is the parameter's name."""
    problems = []
    for mode in modes:
        try:
            mode.check_satisfiable(replicas)
        except BadInput as error:
            problems += [f"{name}: {problem}" for problem in error.problems]
    return problems


def list_required_capabilities(name: str, faults: Sequence[PrimaryFault]) -> dict[type, str]:
    """Return the provider capabilities needed to inject `faults`, each with the first fault that needs it.

    The fault is prefixed with `name`, the parameter that lists the faults, as in "faults: kill".
    """
    return {
        REQUIRED_CAPABILITY.get(fault.does, SupportsServerControl): f"{name}: {fault}" for fault in reversed(faults)
    }
