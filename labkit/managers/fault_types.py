"""The name and size of a fault under an HA manager, and whether a manager supports it. No I/O."""

import re
from dataclasses import dataclass

from labkit._internal import names
from labkit._internal.faults import FAULT_TYPES, FaultType
from labkit.errors import BadInput
from labkit.managers.manager_metadata import MANAGER_DECLARATIONS

_FAULT_PATTERN = re.compile(r"([a-z-]+?)(?:-(\d+(?:\.\d+)?)(s|ms|%))?")


@dataclass(frozen=True)
class ManagedFault:
    """A fault type and its size (`amount`), such as a duration or a delay, written like `agent-paused-30s`.

    Some faults, like `node-killed`, have no size.
    """

    name: str
    amount: float = 0

    @property
    def kind(self) -> FaultType:
        return FAULT_TYPES[self.name]

    def __str__(self) -> str:
        return f"{self.name}-{self.amount:g}{self.kind.unit}" if self.kind.unit else self.name

    @classmethod
    def parse(cls, text: str) -> ManagedFault:
        """Parse `slow-link-200ms`, or `slow-link` for the default amount. Raises BadInput."""
        match = _FAULT_PATTERN.fullmatch(text.strip())
        if match is None or match[1] not in FAULT_TYPES:
            raise BadInput(f"{text!r} is not among {', '.join(FAULT_TYPES)}")
        name, kind, amount = match[1], FAULT_TYPES[match[1]], float(match[2] or 0)
        if match[3] and match[3] != kind.unit:
            hint = f"its amount is in {kind.unit}" if kind.unit else "it has no amount"
            raise BadInput(f"{text!r} is not possible: {hint}")
        if match[2] and not 0 < amount <= kind.max_amount:
            raise BadInput(f"{text!r} is out of range, it must be above 0 and at most {kind.max_amount:g}{kind.unit}")
        return cls(name, amount or kind.default_amount)

    def why_unsupported(self, manager: names.Manager) -> str | None:
        """Return why this fault cannot be injected under that manager; None if it can."""
        unsupported = MANAGER_DECLARATIONS[manager].missing_components
        return next((unsupported[part] for part in self.kind.required_components if part in unsupported), None)
