"""What a virtual user asks for: the SQL, its parameters, and what a right answer is.

A workload is a small picklable description. `requests` and `checker` run inside the load generator, so what they
give is made of bytes in PostgreSQL's binary format, and costs about a microsecond per request.

A module of this folder that names a class of `Read` as `OFFERED` is a choice of the parameters `workload` and
`workloads`. Parameters and the service import it, so beside the standard library it imports only base.py and names.
"""

from __future__ import annotations

import pkgutil
from importlib import import_module

from labkit.errors import BadInput
from labkit.loadgen.workloads.base import Dataset, Read
from labkit.loadgen.workloads.get_user import GetUserByNumber

_MODULES = [import_module(found.name) for found in pkgutil.iter_modules(__path__, f"{__name__}.")]

READS: dict[str, type[Read]] = {each.OFFERED.name: each.OFFERED for each in _MODULES if hasattr(each, "OFFERED")}
"""The read workloads by name."""
SERVED = {name: read.endpoint for name, read in READS.items() if read.endpoint}
"""Those that the service answers."""


def workload(name: str, data: Dataset, *, hit_ratio: float = 0.0) -> Read:
    """The workload of that name, or the benchmarks' own. Raises BadInput."""
    known = READS | {GetUserByNumber.name: GetUserByNumber}
    if name not in known:
        raise BadInput(f"unknown workload {name!r}")
    return known[name](data, hit_ratio)
