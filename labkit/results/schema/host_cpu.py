"""Who used the CPU of the machine while something was measured."""

from __future__ import annotations

from labkit.results.schema.base import Record

SHARE_THAT_MATTERS = 0.1
"""A share of the cores: other programs that use more disturb a measurement; a machine with less left is full."""


class HostCpu(Record):
    """Who used the CPU of the machine that drove a run, in cores; together they are all its cores. None: not known."""

    cores: int
    servers: dict[str, float] | None  # those on this machine, by node; None: there are some that were not measured
    generator: float
    lab: float | None  # the process that drove, and its children; None: they are among the others
    others: float | None  # other programs, and interrupts that the kernel charges to none
    idle: float
    stolen: float | None  # what a virtual machine was not given; None: it is among the others
    kernel: float | None = None  # its own threads, of disks and network; None: they are among the others
    service: float | None = None  # the HTTP service between generator and servers; None: there was none here
    speed: float | None = None  # of a processor: pieces of a fixed work per second of CPU; None: not known

    @property
    def disturbed(self) -> bool | None:
        """Whether others and the hypervisor took more than 10 % of the cores; None: not known."""
        return None if self.others is None else self.taken > SHARE_THAT_MATTERS * self.cores

    @property
    def crowded(self) -> bool | None:
        """Whether they took that much while less than 10 % of the cores were left; None: not known."""
        return None if self.disturbed is None else self.disturbed and self.used_up

    @property
    def taken(self) -> float:
        """Cores that others used or the hypervisor took, as far as it is known."""
        return (self.others or 0.0) + (self.stolen or 0.0)

    @property
    def used_up(self) -> bool:
        """Whether less than 10 % of the cores were left."""
        return self.idle < SHARE_THAT_MATTERS * self.cores
