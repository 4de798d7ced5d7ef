"""The faults of the primary, for the parameter classes."""

from labkit._internal.faults import PRIMARY_FAULTS as FAULTS
from labkit._internal.faults import PrimaryFault
from labkit.clusters.providers.provider_metadata import REQUIRED_CAPABILITY

__all__ = ["FAULTS", "REQUIRED_CAPABILITY", "PrimaryFault"]
