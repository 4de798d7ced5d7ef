"""The supported balancers. Each module here declares one as `BALANCER`, and must not import psycopg."""

import importlib
import pkgutil

from labkit.loadgen.routing.balancers.spec import BalancerSpec

_SPECS: list[BalancerSpec] = [
    importlib.import_module(f"{__name__}.{file.name}").BALANCER for file in pkgutil.iter_modules(__path__)
]
BALANCERS = {spec.name: spec for spec in sorted(_SPECS, key=lambda spec: spec.position)}
