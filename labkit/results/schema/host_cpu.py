"""The breakdown of the host's CPU usage during a measurement."""

from __future__ import annotations

from labkit.results.schema.base import Record

SIGNIFICANT_CPU_SHARE = 0.1
"""A share of all cores. Other programs that use more disturb a measurement; a host with less idle is saturated."""


class HostCpu(Record):
    """The CPU usage of the machine that executed a run, in cores. The parts add up to `cores`; None means unknown."""

    cores: int
    servers: dict[str, float] | None  # servers on this machine, by node; None: some were not measured
    generator: float
    lab: float | None  # the labkit process and its children; None: included in `others`
    others: float | None  # other programs, and interrupts that are charged to no process
    idle: float
    stolen: float | None  # steal time of a virtual machine; None: included in `others`
    kernel: float | None = None  # kernel threads for disks and network; None: included in `others`
    service: float | None = None  # the HTTP service; None: it did not run on this machine
    speed: float | None = None  # CPU speed, in fixed units of work per CPU second; None: not known

    @property
    def disturbed(self) -> bool | None:
        """Whether other programs and the hypervisor took more than 10 % of the cores; None if unknown."""
        return None if self.others is None else self.taken > SIGNIFICANT_CPU_SHARE * self.cores

    @property
    def is_disturbed_and_saturated(self) -> bool | None:
        """Whether the host was disturbed and also had less than 10 % of its cores idle; None if unknown."""
        return None if self.disturbed is None else self.disturbed and self.is_saturated

    @property
    def taken(self) -> float:
        """The cores known to have been used by other programs or taken by the hypervisor."""
        return (self.others or 0.0) + (self.stolen or 0.0)

    @property
    def is_saturated(self) -> bool:
        """Whether less than 10 % of the cores were idle."""
        return self.idle < SIGNIFICANT_CPU_SHARE * self.cores
