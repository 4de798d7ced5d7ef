"""Metrics of the servers, the host and the load generator, sampled during a run (once a second by default).

Each probe reads one source, and `Sampler` polls the probes and stores their readings in the run. Wait events have
their own sampler, in `wait_events.py`.
"""

from labkit.metrics.sampler import Sampler
from labkit.metrics.service_probe import ServicePoolProbe

__all__ = ["Sampler", "ServicePoolProbe"]
