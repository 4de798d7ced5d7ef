"""Whether anybody still watches."""

from __future__ import annotations

import time

LEFT_S = 60.0
"""How long a playground goes on after its last page was closed."""
FIRST_S = 600.0
"""How long it waits for its first page: somebody may have to copy the address, or to open a tunnel."""
_LONGEST_STEP_S = 2.0


class Attendance:
    """Counts the time without a page. Time in which this process did not run, as while a laptop slept, is left out."""

    def __init__(self) -> None:
        self.came = False
        self._alone_s, self._looked = 0.0, time.monotonic()

    def seen(self) -> None:
        """A page is there now."""
        self.came, self._alone_s = True, 0.0

    def has_left(self) -> bool:
        """To be asked at least once a second."""
        before, self._looked = self._looked, time.monotonic()
        self._alone_s += min(self._looked - before, _LONGEST_STEP_S)
        return self._alone_s >= (LEFT_S if self.came else FIRST_S)
