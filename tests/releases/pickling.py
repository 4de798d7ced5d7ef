"""Pickle each kind of result that users keep, using a release's code, and read such pickles with today's code.

Figures are left out, because matplotlib loads a pickled figure only in the version that wrote it. So is `Run`,
whose pickle holds only the path of its directory.
"""

from __future__ import annotations

import os
import pickle
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pandas as pd

import labkit

ARCHIVE = "pickles.zip"
"""Holds NAME.pickle for each result, and NAME.csv with the cells of each DataFrame."""
_THRESHOLD = "p99 < 50 ms"


def _build_read_results() -> dict[str, Any]:
    run = labkit.open_run("777bd0")
    return {
        "answer": run.answer,
        "compare.arms": labkit.compare.arms(run),
        "frames.side_by_side": labkit.frames.side_by_side(run),
        "tables.side_by_side": labkit.tables.side_by_side(run),
        "run.table": run.table(),
        "verdicts": labkit.verdicts(run),
        "expect": labkit.expect(run, _THRESHOLD),
    }


def _build_failover_results() -> dict[str, Any]:
    with labkit.cluster(replicas=1) as cluster:
        primary = cluster.primary()
        results = {
            "cluster.lag": cluster.lag(),
            "cluster.roles": cluster.roles(),
            "node.sql": primary.sql("SELECT pg_current_wal_lsn(), now(), 1.5 AS number"),
        }
        with labkit.background_load(cluster, "insert", rate=20) as load:
            load.wait_for_acknowledged(25)
            primary.kill()
        cluster.failover()
        results["audit"] = labkit.audit(load.run, cluster)
    return results | {"run.events": load.run.events()}


def read_pickles(path: Path) -> Iterator[tuple[str, Any, str | None]]:
    """Yield each result's name, the loaded result, and the recorded CSV if it is a DataFrame."""
    folder = zipfile.Path(path)
    for file in folder.iterdir():
        if file.suffix == ".pickle":
            csv = folder / f"{file.stem}.csv"
            yield file.stem, pickle.loads(file.read_bytes()), csv.read_text(encoding="utf-8") if csv.exists() else None


def main() -> None:
    """Write the archive to $LABKIT_DATA."""
    with zipfile.ZipFile(Path(os.environ["LABKIT_DATA"], ARCHIVE), "w", zipfile.ZIP_DEFLATED) as archive:
        for name, result in (_build_read_results() | _build_failover_results()).items():
            archive.writestr(f"{name}.pickle", pickle.dumps(result))
            if isinstance(result, pd.DataFrame):
                archive.writestr(f"{name}.csv", result.to_csv())


if __name__ == "__main__":
    main()
