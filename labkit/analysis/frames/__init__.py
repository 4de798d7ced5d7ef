"""Frames: a recorded run as tidy tables. Each is a pure function of the run.

Latencies are milliseconds, percentiles interpolate linearly (numpy's default, k6's too) over pooled requests and are
never averages of percentiles. A request counts if it was due inside the measured part of its block, that is after the
warm-up, whenever it ended; requests per second are the right answers that came inside it. Latency is that of requests
answered rightly; the others are counted as errors.

    headline(run)      one row per workload and arm: requests, rate, latency percentiles, errors
    rounds(run)        the same for every block: what paired comparisons need
    interleaved(run)   one row per arm and batch of short turns: what changes of throughput are taken from
    blocks(run)        one row per block, with what was asked for
    scripts(run)       rate, latency and errors of each script of a load of several
    errors(run)        what went wrong, by SQLSTATE
    per_second(run)    one row per second of measured time
    ecdf(run)          the distribution of latencies
    resources(run)     what the samples say, counters as rates
    by_node(run)       the same as a wide frame with roles, on the time axis of per_second
    faults(run)        the faults and operations during the load, on that axis
    not_measured(run)  what the samples cannot say, and why
    disk_space(run)    what the servers occupied, first and last
    utilisation(run)   how busy servers, load generator, lab, other programs and connections were
    host_cpu(run)      who used the machine's CPU in each block
    disturbances(run)  a sentence if other programs took CPU from the measurement
    disturbed_blocks   the numbers of the blocks in which they did
    unaccounted(run)   a sentence if it is not known whether they did
    uneven_speed(run)  a sentence if the machine was faster in some rounds than in others
    littles_law(run)   whether users, throughput and latency fit together
    piled_up(run)      where answers did not keep up with a rate, and requests waited longer and longer
    validity(run)      what makes the measurement worthless, if anything
    reference()        the original report's figures in the shape of headline
"""

from labkit._internal import deprecation
from labkit.analysis.frames.any_blocks import faults
from labkit.analysis.frames.by_script import scripts
from labkit.analysis.frames.diagnosis import littles_law, piled_up, utilisation, validity, validity_problems
from labkit.analysis.frames.host_cpu import disturbances, disturbed_blocks, host_cpu, unaccounted, uneven_speed
from labkit.analysis.frames.interleaved_turns import interleaved
from labkit.analysis.frames.node_seconds import by_node
from labkit.analysis.frames.original import reference
from labkit.analysis.frames.requests import ecdf, errors, headline, is_open, per_second, rounds
from labkit.analysis.frames.samples import disk_space, not_measured, resources
from labkit.analysis.frames.single_blocks import blocks

__all__ = [
    "blocks",
    "by_node",
    "disk_space",
    "disturbances",
    "disturbed_blocks",
    "ecdf",
    "errors",
    "faults",
    "headline",
    "host_cpu",
    "interleaved",
    "is_open",
    "littles_law",
    "not_measured",
    "per_second",
    "piled_up",
    "reference",
    "resources",
    "rounds",
    "scripts",
    "unaccounted",
    "uneven_speed",
    "utilisation",
    "validity",
    "validity_problems",
]

deprecation.names(__name__)
