"""The balancers that labkit knows: every file here declares one, as `BALANCER`. None imports psycopg."""

from __future__ import annotations

import importlib
import pkgutil

from labkit.loadgen.routing.balancers.declared import DeclaredBalancer

_FOUND: list[DeclaredBalancer] = [
    importlib.import_module(f"{__name__}.{file.name}").BALANCER for file in pkgutil.iter_modules(__path__)
]
BALANCERS = {each.name: each for each in sorted(_FOUND, key=lambda each: each.position)}
