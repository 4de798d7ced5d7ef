"""The base classes with which earlier releases added one or two parameters to a load experiment."""

from __future__ import annotations

from labkit._internal.names import Policy
from labkit.kit.parameters import load_parameters as today
from labkit.kit.parameters.parameter_types import OneOrMore


class MultiProcessParameters(today.ReadLoadParameters):
    processes: int = today.PROCESSES


class SearchWorkloadParameters(today.ReadLoadParameters):
    hit_ratio: float = today.HIT_RATIO


class InterferenceRetryParameters(today.ReadLoadParameters):
    repeat_disturbed: int = today.REPEAT_DISTURBED


class BottleneckDiagnosisParameters(InterferenceRetryParameters):
    policy: Policy = today.POLICY
    interventions_s: float = today.INTERVENTIONS_S


class MultiWorkloadParameters(today.WorkloadOrScriptParameters, SearchWorkloadParameters):
    workloads: OneOrMore[today.ReadWorkload] = today.WORKLOADS
    workload: str = today.SCRIPT_INSTEAD_OF_WORKLOADS
