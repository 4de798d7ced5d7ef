"""Tidy DataFrames of a recorded run. Each is a pure function of the run.

Latencies are in milliseconds and cover the requests that succeeded or timed out. Every request that did not succeed is
an error. Percentiles are interpolated linearly (as in numpy and k6) over the pooled requests, and are never averages of
percentiles.

A request counts if it was due in the measured part of its block, after the warm-up, regardless of when it ended.
Requests per second count the successful responses that arrived in that part.

    headline(run)      one row per workload and arm: requests, throughput, latency percentiles, errors
    rounds(run)        the same for each block, for paired comparisons
    interleaved(run)   one row per arm and batch of alternating time slices, for changes in throughput
    blocks(run)        one row per block, with the load that was offered
    scripts(run)       throughput, latency and errors of each script in a mix of scripts
    errors(run)        failed requests by SQLSTATE
    per_second(run)    one row per second of measured time
    ecdf(run)          the distribution of latencies
    resources(run)     sampled metrics, with counters converted to rates
    by_node(run)       the same in wide format with node roles, on the time axis of per_second
    side_by_side(runs) request figures and mean resource usage, with a column for each arm or run
    faults(run)        the faults and operations during the load, on the same time axis
    not_measured(run)  the metrics that are missing, and why
    disk_space(run)    each server's disk usage at the first and the last sample
    utilisation(run)   utilisation of servers, load generator, labkit, other programs and connections
    saturation(runs)   the resource that limited each workload and arm
    host_cpu(run)      the machine's CPU usage in each block, by consumer
    disturbances(run)  a warning if other programs took CPU from the measurement
    disturbed_blocks   the numbers of the blocks in which other programs took CPU
    unaccounted(run)   a warning if the CPU usage of other programs is unknown
    uneven_speed(run)  a warning if the CPU was faster in some rounds than in others
    littles_law(run)   a check that users, throughput and latency are consistent
    piled_up(run)      the arms that could not keep up with the offered rate, so that a backlog grew
    validity(run)      the problems that invalidate the measurement, if any
    reference()        the reference report's results, with the columns of headline
"""

from labkit.analysis.frames import *  # noqa: F403
from labkit.analysis.frames import __all__ as __all__
