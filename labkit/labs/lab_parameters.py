"""The parameters of the six labs, and the checks that run before a lab starts a server.

A lab's cells use its variables directly, so these classes only refuse values with which a later cell would fail.
"""

import contextlib
import os
from collections.abc import Mapping, MutableMapping
from typing import Annotated, Any, ClassVar, Literal, Self
from urllib.parse import urlsplit

from pydantic import AfterValidator

from labkit._internal.distribution import __version__
from labkit._internal.names import FailIf, Policy
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.capabilities import MIN_CPUS, CpuLimitable, Killable
from labkit.clusters.providers import provider_metadata
from labkit.clusters.providers.provider_metadata import OfferedProviderName
from labkit.clusters.system import machine
from labkit.errors import BadInput, LabkitError
from labkit.kit.backend.capacity import MAX_AUTO_USERS
from labkit.kit.backend.discovery.backend_api import (
    API_PARAMETERS,
    DEFAULT_URL,
    REGISTRATION_PARAMETERS,
    find_parameter_problems,
)
from labkit.kit.http_api import http
from labkit.kit.load_options import LoadTestOptions
from labkit.kit.parameters import notebook_parameters
from labkit.kit.parameters.base import AUTO, Parameters, param, param_with_new_default
from labkit.kit.parameters.offered_load import OfferedLoadParameters
from labkit.labs import memory_limit
from labkit.labs.measured_metrics import can_limit_cpu
from labkit.loadgen.routing.arms import PRIMARY_ONLY, REPLICAS, Arm

_LAB_1_REPLICAS = 2
_GET_CURRENT_LAB = (
    "rename this notebook, run `labkit lab . --copy-only` in the folder that contains my_notebooks/, "
    "and move your parameters and answers into the new copy"
)


def _load_option(name: str, default: float, *, low: float | None = None) -> Any:
    return param_with_new_default(LoadTestOptions, name, default, low=low)


class LabParameters(Parameters):
    """The parameters that every lab has."""

    passed_on_if_none: ClassVar[tuple[str, ...]] = ()
    """The parameters for which None has a meaning in the lab's cells. For the others, None selects the default."""
    unchecked: ClassVar[tuple[str, ...]] = ()
    """The parameters whose values only the user's running backend or database can judge."""
    report_labels: ClassVar[Mapping[str, str]] = {}
    """The parameters that shape the result, with their labels in the table "What ran". None of them is a secret."""
    setup_parameters: ClassVar[tuple[str, ...]] = ("provider", "users")
    """The parameters that shape a load through the servers' state, although the load's cell does not read them."""
    load_options: ClassVar[Mapping[str, tuple[str, ...]]] = {}
    """The parameters that a load records unchanged, by the variable that the load's cell assigns."""
    variables_changed_by_load: ClassVar[tuple[str, ...]] = ()
    """The variables with servers whose state after the lab's load is a result of that run."""
    supported_revisions: ClassVar[tuple[int, ...]] = (1,)
    """The revisions that a copy may pass to `start_lab`: the last release's, and the current one if that differs."""
    can_resume: ClassVar[bool] = False
    """Whether the lab goes on from stored runs, perhaps days later."""

    cluster_name: str

    @classmethod
    def check_revision(cls, revision: int | None) -> None:
        """Raise BadInput if a copy of the lab is too old or too new for this labkit."""
        if type(revision) is int and revision in cls.supported_revisions:
            return
        is_outdated = revision is None or revision in range(1, min(cls.supported_revisions))
        if is_outdated:
            problem = f"revision: this copy of the lab is too old for labkit {__version__}"
            raise BadInput(problem, remedy=[make_text_remedy(_GET_CURRENT_LAB)])
        raise BadInput(
            f"revision: labkit {__version__} does not know revision {revision!r} of this lab, and its newest is "
            f"{max(cls.supported_revisions)}; upgrade labkit"
        )

    @classmethod
    def check_variables(cls, namespace: MutableMapping[str, Any]) -> Self:
        """Validate a lab's variables, and replace those that are None or of the wrong type. Raises BadInput."""
        known = cls._list_names()
        problems = notebook_parameters.check_parameter_names(namespace, [*known, *cls.unchecked])
        problems += cls.find_unchecked_problems(namespace)
        values = cls._select_used_values({name: namespace[name] for name in known if name in namespace})
        try:
            parameters = cls.build(values)
        except BadInput as error:
            problems += error.problems
        if problems:
            raise BadInput(problems)
        parameters._replace_variables(namespace, values)
        return parameters

    @classmethod
    def find_unchecked_problems(cls, _namespace: Mapping[str, Any], /) -> list[str]:
        """Return the problems that the values of `unchecked` have even without a server, such as a wrong type."""
        return []

    def _replace_variables(self, namespace: MutableMapping[str, Any], values: Mapping[str, Any]) -> None:
        """Replace each of the given `values` that is None or of the wrong type by its parsed value."""
        for name, value in values.items():
            parsed = AUTO if self.is_automatic(name) else getattr(self, name)
            is_text = isinstance(value, str) or isinstance(parsed, str)  # `-p cluster_name 10` passes a number
            if (value is None and name not in self.passed_on_if_none) or (value is not None and is_text):
                namespace[name] = int(parsed) if isinstance(parsed, float) and parsed.is_integer() else parsed

    @classmethod
    def label_variables(cls, namespace: Mapping[str, Any]) -> dict[str, Any]:
        """Return the values of the parameters that shape the result, by their labels in the report."""
        used = cls._select_used_values({name: namespace[name] for name in cls._list_names() if name in namespace})
        return {label: used[name] for name, label in cls.report_labels.items() if name in used}

    @classmethod
    def copy_variables(cls, namespace: Mapping[str, Any]) -> dict[str, Any]:
        """Return the values of the lab's parameters, by name."""
        return {name: namespace[name] for name in (*cls._list_names(), *cls.unchecked) if name in namespace}

    @classmethod
    def select_conditions(cls, namespace: Mapping[str, Any]) -> dict[str, Any]:
        """Return the parameters that shape the result, by name, without those that leave the value to labkit."""
        names = set(cls._list_names()) & {*cls.report_labels, *cls.setup_parameters}
        # A student's cell may have given such a name to anything, such as a DataFrame of users.
        values = {name: namespace[name] for name in names if isinstance(namespace.get(name), str | int | float)}
        automatic = {name for name in cls.accepts_auto if values.get(name) == AUTO}
        used = cls._select_used_values(values)
        return {name: value for name, value in used.items() if name in values and name not in automatic}

    @classmethod
    def _list_names(cls) -> list[str]:
        return [row["name"] for row in cls.table()]

    @classmethod
    def _select_used_values(cls, values: dict[str, Any]) -> dict[str, Any]:
        return values

    def find_conflicts(self) -> list[str]:
        return [f"cluster_name: {text}" for text in provider_metadata.find_cluster_name_problems(self.cluster_name)]


class _LoadOnBothArms(OfferedLoadParameters):
    """Lab 1's load, whose users, connections and load generators must fit both the primary and the replicas."""

    @property
    def measured_arms(self) -> tuple[Arm, ...]:
        return PRIMARY_ONLY, REPLICAS


class ReadReplicasLab(LabParameters):
    passed_on_if_none = ("vus", "connections", "policy", "duration_s", "turns_s")
    report_labels: ClassVar = {
        "users": "rows in the table users",
        "vus": "virtual users",
        "connections": "connections that they share, without a quota",
        "processes": "load generators",
        "policy": "choice of a replica",
        "hit_ratio": "share of searches for a name that exists",
        "duration_s": "seconds per query, before and again after the move",
        "quota_cpus": "CPU quota per server in the last test, cores",
        "turns_s": "seconds with that quota, before and again after",
        "node_memory": memory_limit.LABEL,
    }
    supported_revisions = (2,)
    setup_parameters = ("provider", "users", "node_memory")
    load_options: ClassVar = {
        "runs": ("users", "vus", "connections", "policy", "duration_s", "hit_ratio"),
        "limited": ("users", "policy"),  # a slow query gets fewer virtual users
    }

    provider: OfferedProviderName = "embedded"
    cluster_name: str = "lab-read-replicas"
    users: int = _load_option("users", 1_000_000, low=1)
    vus: int = _load_option("vus", 1000, low=1)
    connections: int = _load_option("connections", 32)
    processes: Any = param(AUTO, "number of load generators")  # a number or "auto"; `find_conflicts` checks it
    policy: Policy = "least-in-flight"
    hit_ratio: float = _load_option("hit_ratio", 1)
    duration_s: float = _load_option("duration_s", 8)
    turns_s: float = _load_option("duration_s", 3)
    quota_cpus: float = param(0.25, "CPU quota of each node", low=0)
    node_memory: str = param("", "memory limit of each container")

    @classmethod
    def _select_used_values(cls, values: dict[str, Any]) -> dict[str, Any]:
        if values.get("quota_cpus") and can_limit_cpu(values.get("provider", "")):
            return values
        return {name: value for name, value in values.items() if name != "turns_s"} | {"quota_cpus": 0}

    @classmethod
    def label_variables(cls, namespace: Mapping[str, Any]) -> dict[str, Any]:
        if namespace.get("processes") == AUTO:
            load = LoadTestOptions.build({name: namespace.get(name) for name in ("vus", "connections", "processes")})
            generators = load.limit_automatic_generators(load.connections // _LAB_1_REPLICAS).processes
            namespace = {**namespace, "processes": generators}
        optional = [cls.report_labels[name] for name in ("quota_cpus", "node_memory")]  # 0 and "" turn them off
        labelled = super().label_variables(namespace)
        return {label: value for label, value in labelled.items() if value or label not in optional}

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        load = {"vus": self.vus, "connections": self.connections, "processes": self.processes}
        try:
            _LoadOnBothArms.build(load)
        except BadInput as error:
            problems += error.problems if self.provider != "attach" else []  # their limit is not known yet
        if self.node_memory:
            problem = memory_limit.find_problem(self.node_memory, self.provider, self.users, self.connections)
            problems += [problem] if problem else []
        if not self.quota_cpus:
            return problems
        problems += provider_metadata.describe_missing_capabilities(self.provider, {CpuLimitable: "quota_cpus"})
        cores = _count_cores(self.provider)
        if not MIN_CPUS <= self.quota_cpus <= cores:
            problems.append(
                f"quota_cpus: {self.quota_cpus:g} is out of range; use {MIN_CPUS} to {cores}, or 0 for none"
            )
        return problems


class _LabThatKills(LabParameters):
    provider: OfferedProviderName = "embedded"

    def find_conflicts(self) -> list[str]:
        needs: dict[type, str] = {Killable: "provider: this lab kills a server, which"}
        return super().find_conflicts() + provider_metadata.describe_missing_capabilities(self.provider, needs)


class FailoverLab(_LabThatKills):
    passed_on_if_none = ("vus",)
    report_labels: ClassVar = {
        "mode": "replication mode",
        "control": "also run in the other mode",
        "vus": "writers (virtual users)",
        "duration_s": "seconds of writing before any failure",
        "lag_s": "seconds of writing after each disconnection",
    }
    setup_parameters = ("provider", "mode")
    load_options: ClassVar = {"writes": ("vus",)}
    variables_changed_by_load = ("replicas",)
    supported_revisions = (1, 2)

    cluster_name: str = "lab-quorum-failover"
    mode: Literal["ANY 1", "FIRST 1", "async"] = "ANY 1"
    control: bool = True
    vus: int = _load_option("vus", 10, low=1)
    duration_s: float = _load_option("duration_s", 5, low=0)
    lag_s: float = _load_option("duration_s", 0.5, low=0)


class OwnExperimentLab(_LabThatKills):
    passed_on_if_none = ("vus",)
    report_labels: ClassVar = {
        "users": "rows in the table users",
        "vus": "virtual users of the read loads",
        "duration_s": "seconds per load test or phase",
    }
    load_options: ClassVar = {"runs": ("users",), "reads": ("users",)}

    cluster_name: str = "lab-own-experiment"
    users: int = _load_option("users", 200_000, low=1)
    vus: int = _load_option("vus", 20, low=1)
    duration_s: float = _load_option("duration_s", 4)


_URL_ADVICE = f"expected an address without a query, such as {DEFAULT_URL}"
_LIST_ADVICE = "pass one with papermill -y or -f, because -p passes text"
_STACK_MODES = ("both", "ANY 1", "FIRST 1", "async", "keep")
_SECOND_BACKEND_LABEL = "second backend, for a comparison in turns"


def _check_optional_url(url: str | None) -> str | None:
    try:
        http(url or DEFAULT_URL)
    except BadInput:
        raise ValueError(_URL_ADVICE) from None
    return url


class ComposeLab(LabParameters):
    """The parameters of a lab that runs on the student's Compose project, or else on the example."""

    passed_on_if_none: ClassVar[tuple[str, ...]] = ("url",)
    unchecked: ClassVar[tuple[str, ...]] = ("database", *(name for name in API_PARAMETERS if name != "url"))
    setup_parameters: ClassVar[tuple[str, ...]] = ("project",)

    project: Any = None
    url: str | None = None

    @classmethod
    def find_unchecked_problems(cls, namespace: Mapping[str, Any], /) -> list[str]:
        return find_parameter_problems({name: namespace.get(name) for name in API_PARAMETERS if name != "url"})

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if self.cluster_name != self.cluster_name.lower():
            problems.append(f"cluster_name: {self.cluster_name!r} must be in lower case, as a Compose project's name")
        try:
            http(url := DEFAULT_URL if self.url is None else self.url)
            if not self.project and not urlsplit(url).port:
                problems.append(f"url: the example needs a port, as in {DEFAULT_URL}")
        except BadInput:
            problems.append(f"url: {_URL_ADVICE}")
        is_list = isinstance(self.project, list | tuple) and all(isinstance(name, str) for name in self.project)
        if self.project and not (is_list or isinstance(self.project, str | os.PathLike)):
            problems.append("project: expected a name, a folder or a list of containers; pass digits with papermill -r")
        return problems


class OwnStackLab(ComposeLab):
    accepts_auto = ("vus",)
    passed_on_if_none = ("writers", "url")
    unchecked = (*ComposeLab.unchecked, "move_reads", "move_reads_back")
    report_labels: ClassVar = {
        "vus": "virtual users of each main read load",
        "duration_s": "measured seconds per main read load",
        "repeats": "pairs of loads (before, after) per query",
        "writers": "writers (virtual users)",
        "write_s": "seconds that the lab waits after the first acknowledged write",
    }
    supported_revisions = (3,)
    can_resume = True

    cluster_name: str = "lab-4-example"
    before_url: Annotated[str | None, AfterValidator(_check_optional_url)] = None
    vus: int = _load_option("vus", 1000, low=1)
    duration_s: float = _load_option("duration_s", 20)
    repeats: int = param(1, "pairs of loads before and after the move", low=1)
    mode: Any = "both"
    writers: int = _load_option("vus", 10, low=1)
    write_s: float = _load_option("duration_s", 10, low=0)
    allow_undo: Any = False
    check_reads: bool = True
    allow_overload: bool = False
    allow_quota: bool = False

    def choose_fail_if(self) -> FailIf:
        return self.fail_if if self.allow_overload else super().choose_fail_if()

    def choose_automatic_value(self, name: str) -> int:
        del name
        return MAX_AUTO_USERS  # only for the checks; the lab chooses once it has probed the backend

    @classmethod
    def label_variables(cls, namespace: Mapping[str, Any]) -> dict[str, Any]:
        if namespace.get("vus") == AUTO:
            namespace = {**namespace, "vus": "chosen by the lab; see the finding"}
        labelled = super().label_variables(namespace)
        if namespace.get("before_url"):
            labelled.pop(cls.report_labels["repeats"], None)
            labelled[_SECOND_BACKEND_LABEL] = True  # the address may hold a password
        return labelled

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if self.mode not in _STACK_MODES:
            problems.append(f"mode: {self.mode!r} is not one of {', '.join(map(repr, _STACK_MODES))}")
        if self.allow_undo not in (True, False):
            problems.append(f"allow_undo: expected True or False, not {self.allow_undo!r}")
        if self.before_url and not self.project:
            problems.append("before_url: the lab recreates the example; start the stack yourself, and set `project`")
        if self.before_url and self.repeats > 1:
            problems.append("before_url: the turns already give a confidence interval; set repeats = 1")
        return problems


class ByHandLab(LabParameters):
    report_labels: ClassVar = {
        "rate": "inserts per second",
        "duration_s": "seconds per phase of a load",
        "orders": "rows in the table orders",
    }

    rate: float = _load_option("rate", 200)
    cluster_name: str = "lab-by-hand"
    duration_s: float = _load_option("duration_s", 4)
    orders: float = 100

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if self.rate * self.duration_s < 2:
            problems.append("rate: the conflict needs at least 2 inserts; raise rate or duration_s")
        return problems


class IndexLab(ComposeLab):
    unchecked = tuple(name for name in ComposeLab.unchecked if name not in REGISTRATION_PARAMETERS)
    report_labels: ClassVar = {
        "duration_s": "measured seconds per load",
        "timeout_s": "seconds after which a request times out",
    }
    supported_revisions = (1, 2)

    cluster_name: str = "lab-6-example"
    create_index: str = ""
    drop_index: str = ""
    plan_values: Any = None
    user_counts: Any = param([1, 10, 100, 1000], "the virtual users of each pair of loads")
    duration_s: float = _load_option("duration_s", 20)
    timeout_s: float = _load_option("timeout_s", 30)

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if self.project and not self.create_index.strip():
            example = "CREATE INDEX users_names ON users (last_name text_pattern_ops, first_name text_pattern_ops)"
            problems.append(f'create_index: give the SQL that creates your index, such as "{example}"')
        if self.project and not self.drop_index.strip():
            example = "DROP INDEX IF EXISTS users_names"
            problems.append(f'drop_index: give the SQL that removes it before the first loads, such as "{example}"')
        if not _are_user_counts(self.user_counts):
            problems.append(f"user_counts: expected a list of different whole numbers from 1; {_LIST_ADVICE}")
        if not isinstance(self.plan_values, list | tuple | None):
            problems.append(f"plan_values: expected a list, or None; {_LIST_ADVICE}")
        return problems


def _are_user_counts(counts: object) -> bool:
    if not isinstance(counts, list | tuple) or not all(type(count) is int and count > 0 for count in counts):
        return False
    return 0 < len(counts) == len(set(counts))


LAB_PARAMETERS: Mapping[int, type[LabParameters]] = dict(
    enumerate((ReadReplicasLab, FailoverLab, OwnExperimentLab, OwnStackLab, ByHandLab, IndexLab), start=1)
)


def has_default_name(p: LabParameters) -> bool:
    return bool(p.cluster_name == type(p).model_fields["cluster_name"].default)


def _count_cores(provider: str) -> int:
    """Return the number of cores that the provider's servers can use."""
    if provider == "docker":
        from labkit.clusters.providers.docker.engine import Engine  # imported late: the package docker is optional

        with contextlib.suppress(LabkitError):  # the start of the cluster reports a missing engine
            return Engine().read_capacity().cpus
    return machine.count_cores()
