"""What servers, host and load generator are doing while a run goes on, once a second by default."""

from labkit.metrics.sampler import Sampler
from labkit.metrics.service import ServiceProbe

__all__ = ["Sampler", "ServiceProbe"]
