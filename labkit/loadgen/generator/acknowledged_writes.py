"""Reports a running load's acknowledged writes to the callers that wait for them, each through a file of its own."""

import contextlib
import io
import os

import numpy as np

from labkit.loadgen.generator.records import REQUEST_RECORD_DTYPE, SUCCESS_CODE, RequestRecorder
from labkit.loadgen.generator.spec import LoadSpec


def report_acknowledged_writes(spec: LoadSpec, recorder: RequestRecorder, first: int, rejected_ns: list[int]) -> None:
    """Append to each file in `spec.waits_folder` the int64 send times of the successful writes from record `first`.

    An HTTP write that expects an error status succeeds without writing. `rejected_ns` has the send times of those, and
    is emptied. They are appended once more, negated.
    """
    for path in spec.waits_folder.glob("*") if spec.waits_folder else ():
        ring = np.frombuffer(recorder.buffer, REQUEST_RECORD_DTYPE)  # flushed rows stay until they are overwritten
        new = ring[np.arange(first, recorder.record_count)[-len(ring) :] % len(ring)]
        flags = getattr(spec.workload, "script_write_flags", ())
        reads = [number for number, writes in enumerate(flags, 1) if not writes]
        new = new[(new["ended"] == SUCCESS_CODE) & ~np.isin(new["script"], reads)]
        sent_ns = spec.epoch_ns + new["start_ns"] + new["wait_ns"]
        with contextlib.suppress(FileNotFoundError), io.FileIO(os.open(path, os.O_WRONLY | os.O_APPEND), "w") as file:
            file.write(np.append(-np.array(rejected_ns, np.int64), sent_ns).tobytes())
    rejected_ns.clear()
