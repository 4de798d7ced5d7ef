"""run.json: replaced as a whole, with a digest of its own; what the run was asked to do never changes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from labkit._internal import files
from labkit._internal.remedies import Remedy
from labkit.errors import RunError
from labkit.results import digests
from labkit.results.schema import RunRecord


class RecordFile:
    """The file of one run, of which `record` holds the content."""

    def __init__(self, file: Path, record: RunRecord[Any]) -> None:
        self._file, self._record = file, record
        self._experiment, self._parameters = record.experiment, dict(record.parameters)
        self._scripts = dict(record.scripts)

    def write(self) -> None:
        """Replace the file.

        Raises RunError if the experiment or its parameters are no longer those of the beginning, or a script is not.
        """
        now = self._record
        is_same = (now.experiment, now.parameters) == (self._experiment, self._parameters)
        if not is_same or not self._scripts.items() <= now.scripts.items():
            helps = Remedy("run", "makes another run", experiment=self._experiment)
            raise RunError(f"{self._file} keeps what the run was asked for; it cannot be changed later", remedy=helps)
        self._scripts = dict(now.scripts)
        content = now.model_dump_json(indent=1, by_alias=True, exclude_unset=True, exclude={"seal"})
        now.seal = digests.of_record(content)
        sealed = f'{content.removesuffix("}").rstrip()},\n "seal": "{now.seal}"\n}}'
        files.replace(self._file, sealed)
