"""Extra: a typical HTTP service in front of a cluster, with read endpoints, connection pools and Prometheus metrics.

`run_service(spec, log)` starts it in a separate process. That process imports little besides the web framework, the
database driver and this package, because its resource use is measured and it must run in a minimal container image.
"""

from labkit.loadgen.service.process import RunningService, run_service
from labkit.loadgen.service.spec import BackendNode, ServiceSpec

__all__ = ["BackendNode", "RunningService", "ServiceSpec", "run_service"]
