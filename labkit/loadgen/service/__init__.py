"""An HTTP service over a cluster, as a team would run one: the reads, a pool of connections to every node, metrics.

`running(spec, log)` starts it in a process of its own. That process imports little beside the web framework, the
database driver and these modules: it is measured, and an image that holds nothing else can run it.
"""

from labkit.loadgen.service.process import Service, running
from labkit.loadgen.service.spec import ServedNode, ServiceSpec

__all__ = ["ServedNode", "Service", "ServiceSpec", "running"]
