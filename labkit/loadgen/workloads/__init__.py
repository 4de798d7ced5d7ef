"""Workloads: the SQL that a virtual user sends, its parameters, and the check of each response.

A workload is a small picklable object. Its methods `generate_requests` and `make_result_checker` run inside the load
generator. For speed, they work on bytes in PostgreSQL's binary format, and cost about a microsecond per request.

To add a choice to the parameters `workload` and `workloads`, add a module to this package that sets `OFFERED` to a
subclass of `ReadWorkload`. That module may import only the standard library, base.py and `labkit._internal.names`,
because the parameter classes and the HTTP service import it.
"""

import pkgutil
from importlib import import_module

from labkit.errors import BadInput
from labkit.loadgen.workloads.base import Dataset, ReadWorkload
from labkit.loadgen.workloads.get_user import GetUserByNumberWorkload

_MODULES = [import_module(module.name) for module in pkgutil.iter_modules(__path__, f"{__name__}.")]

READ_WORKLOADS: dict[str, type[ReadWorkload]] = {
    module.OFFERED.name: module.OFFERED for module in _MODULES if "OFFERED" in vars(module)
}
SERVICE_ENDPOINTS = {name: workload.endpoint for name, workload in READ_WORKLOADS.items() if workload.endpoint}
"""The endpoints of the HTTP service, by workload name."""


def create_workload(name: str, data: Dataset, *, hit_ratio: float = 1.0) -> ReadWorkload:
    """Create a read workload by name, including the benchmark-only GetUserByNumberWorkload. Raises BadInput."""
    classes = READ_WORKLOADS | {GetUserByNumberWorkload.name: GetUserByNumberWorkload}
    if name not in classes:
        raise BadInput(f"unknown workload {name!r}")
    return classes[name](data, hit_ratio)
