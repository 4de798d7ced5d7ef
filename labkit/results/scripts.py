"""Scripts of a load: their texts are kept among the logs, and run.json has a digest of each."""

from __future__ import annotations

from labkit._internal.remedies import Remedy
from labkit.errors import RunError
from labkit.results import digests, layout
from labkit.results.store import Run


def keep_script(run: Run, name: str, said: str) -> None:
    """Keep the text of a script that is about to be run. Raises RunError if the run has another one of that name."""
    run.update(scripts={**run.record.scripts, name: digests.of_text(said)})
    run.keep_log(name, said)


def script_text(run: Run, name: str) -> str:
    """What a script said when it was run.

    Raises RunDamaged if its text is gone, or has changed, and RunError if the run has no digest of it.
    """
    if name not in run.record.scripts:
        helps = Remedy("run", "makes a run that does", experiment=run.experiment)
        raise RunError(f"{run.id} does not prove what {name} said", remedy=helps)
    file = layout.log(run.path, name)
    if digests.of_file(file) != run.record.scripts[name]:
        raise digests.damaged(file, digests.OTHER)
    return file.read_text(encoding="utf-8")
