"""Deleting without waiting for it: on some disks a thousand files take seconds to delete, and next to none to move."""

from __future__ import annotations

import itertools
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


class Trash:
    """A folder, on the file system of what is thrown away."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._numbers = folder, itertools.count()
        self._emptying: list[threading.Thread] = []

    @contextmanager
    def bag(self) -> Iterator[Path]:
        """A new folder to move things into. It is deleted in the background after the with-block."""
        made = self._folder / str(next(self._numbers))
        made.mkdir(mode=0o700, parents=True)
        try:
            yield made
        finally:
            emptying = threading.Thread(target=shutil.rmtree, args=(made, True), daemon=True)
            emptying.start()
            self._emptying = [*filter(threading.Thread.is_alive, self._emptying), emptying]

    def close(self) -> None:
        """Wait until all is deleted, so that the folder around it can be."""
        for emptying in self._emptying:
            emptying.join()
