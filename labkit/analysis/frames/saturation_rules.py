"""The resource that limited a load: an ordered list of rules, of which the first that applies names it.

Utilization suggests a cause, and does not prove it. So a conclusion says "probably", unless the short experiments of
statistics/bottleneck.py have decided. "unknown" is better than a wrong cause.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Literal

import pandas as pd

from labkit._internal.number_formatting import (
    format_percent,
    format_quantity,
    format_two_significant_digits,
    join_with_and,
)
from labkit.analysis.formatting import arm_label
from labkit.analysis.frames import node_outages, request_stats, wait_events
from labkit.analysis.frames.host_cpu import (
    describe_disturbed_turns,
    has_failed_cpu_reading,
    is_mostly_stolen,
    name_other_programs,
)
from labkit.analysis.frames.load_groups import RunsByTitle
from labkit.analysis.frames.load_usage import DOCKER_PROXY, CpusetUsage, LoadUsage, list_load_usages, list_titled_usages
from labkit.analysis.frames.measured_blocks import has_only_samples, list_bottleneck_test_blocks
from labkit.analysis.frames.observed_facts import ObservedFact, list_facts, list_run_facts
from labkit.analysis.frames.outside_backend import describe_unmeasured_backend, list_backends_of_other_arms
from labkit.analysis.frames.row_helpers import filter_rows, iter_rows
from labkit.analysis.frames.utilisation_and_validity import MAX_GENERATOR_CPU_PERCENT
from labkit.results.checkers import offered_load
from labkit.results.checkers.host_cpu import GENERATOR, LAB, SERVICE
from labkit.results.schema import LoadBlock
from labkit.results.store import Run

Kind = Literal["offered load", "quota", "generator", "one core", "machine", "connections", "unknown"]
OTHER_PROGRAMS = "others"

_NEARLY_ALL = 0.9
_NEAR_LIMIT_PERCENT, _MIN_THROTTLED_SHARE = 70.0, 0.25
_MAX_STRANDED_IDLE_SHARE = 0.2
_ONE_TASK = 0.9, 1.5
"""The load of a process that never sleeps. Its helper threads add a little."""
_ONE_CORE_PERCENT = 75.0, 110.0
"""The CPU use of such a process, which also waits for a core on a busy machine."""
_MIN_TRAFFIC_BYTES_PER_S = 1000.0  # A busy container with less traffic, such as a batch job, serves no requests.
_MIN_SAMPLES = 2
_SLOW_WRITE_NS = 50_000  # An append to a local file takes a few microseconds.
_NOTABLE_WRITE_LOG_SHARE, _LIMITING_WRITE_LOG_SHARE = 0.25, 0.5
_CONSUMER_NAMES = {
    GENERATOR: "the load generator",
    LAB: "labkit's sampler",
    SERVICE: "the HTTP service",
    DOCKER_PROXY: "Docker's proxy",
}
_PROVEN_KINDS: dict[str, Kind] = {
    "offered": "offered load",
    "pool": "connections",
    "client": "generator",
    "servers": "quota",
    "host": "machine",
    "users": "unknown",
}
"""The kind for each verdict of `bottleneck`. Contention between users has no kind of its own."""


@dataclass(frozen=True)
class Saturation:
    """The limit of one load.

    Attributes:
        resource: the limit as a phrase, such as "the machine's 2 cores"; empty if it is unknown.
        evidence: a clause with the figure that shows the limit, or the reason why it is unknown.
        is_proven: whether an experiment or the load's own definition shows the limit, rather than utilization.
        cores: the machine's cores, for the kind "machine"; 0 if they are those of Docker's virtual machine.
        consumer: `node` in words, for the kind "machine".
        is_cpuset: whether a limit of the kind "quota" is a cpuset.
        failure_causes: the observed facts that explain the failed requests. The kind is then "unknown".
        unmeasured_backend: the clause that says that the backend was not measured, or "".
    """

    kind: Kind
    resource: str
    evidence: str
    node: str = ""
    is_proven: bool = False
    cores: int = 0
    consumer: str = ""
    is_cpuset: bool = False
    failure_causes: tuple[ObservedFact, ...] = ()
    unmeasured_backend: str = ""

    @property
    def text(self) -> str:
        evidence = "; ".join(filter(None, [self.evidence, self.unmeasured_backend]))
        if not self.resource:
            return f"The limit is unknown: {evidence}."
        return f"The limit was {'' if self.is_proven else 'probably '}{self.resource}: {evidence}."


def saturation(runs: RunsByTitle) -> pd.DataFrame:
    """Return the resource that limited each workload and arm, from the stored measurements and without extra load.

        labkit.frames.saturation({"primary only": before, "replicas": after})

    `runs` is as in `plots.side_by_side`. A title may also have a list of runs, each of which gets its own rows.
    A sweep is judged at its highest load. The columns are all str:

    - workload.
    - arm: the arm or title, as the columns of `frames.side_by_side` name it.
    - kind: "offered load", "quota", "generator", "one core", "machine", "connections" or "unknown". docs/reports.md
      gives the rule for each.
    - node: the node or container that was saturated, or "". For "machine" it is the largest consumer, which can also be
      "generator", "service", "docker-proxy", "lab" (labkit itself) or "others" (other programs).
    - text: one sentence with the figure that shows the limit. Observed facts, such as a container's exit or a
      server's error, precede it. If they explain failed requests, they replace it.

    Raises BadInput if a run has no load.
    """
    rows = [
        (load.workload, name, (found := find_saturation(load)).kind, found.node, _describe_with_facts(load, found))
        for name, load in list_titled_usages(runs)
    ]
    return pd.DataFrame(rows, columns=["workload", "arm", "kind", "node", "text"])


def _describe_with_facts(load: LoadUsage, limit: Saturation) -> str:
    """Put a load's facts before its limit. `Saturation.text` omits them, because a page has them as warnings."""
    facts = list_facts(load.run, load.blocks)
    phrases = [*(fact.phrase for fact in facts), describe_disturbed_turns(load.run, load.blocks)]
    sentences = [f"{phrase}." for phrase in phrases if phrase]
    return " ".join(sentences if limit.failure_causes else [*sentences, limit.text])


def find_saturations(run: Run, arm: str) -> dict[str, Saturation]:
    """Return an arm's limit for each workload of the run's results, without those of separate turns."""
    loads = [load for load in list_load_usages(run) if load.arm == arm]
    return {load.workload: find_saturation(load) for load in loads if all(block.has_results for block in load.blocks)}


def describe_saturated_container(run: Run) -> str:
    """Return the sentence of `saturation` if a container, such as the backend, limited a load and no node did.

    If the arms are backends, each has its own sentence.
    """
    if not run.record.containers or any(fact.explains_failures for fact in list_run_facts(run)):
        return ""
    limits = ((load.arm, find_saturation(load)) for load in list_load_usages(run))
    texts = [(arm, limit.text) for arm, limit in limits if limit.node in run.record.containers]
    if run.record.arm_backends:
        return " ".join(f"For {arm_label(arm)}, {text[0].lower()}{text[1:]}" for arm, text in texts)
    return texts[0][1] if texts else ""


def has_busy_generator(run: Run) -> bool:
    """Return whether the rule for the load generator holds for one of a run's loads."""
    return any(map(_kept_generator_busy, list_load_usages(run)))


def has_slow_write_log(run: Run) -> bool:
    """Return whether slow writes to the write log took a notable share of the generator's time in one of the loads."""
    if not any(isinstance(block, LoadBlock) and block.write_log_fraction for block in run.blocks):
        return False
    return any(_compute_slow_write_share(load) >= _NOTABLE_WRITE_LOG_SHARE for load in list_load_usages(run))


def find_saturation(load: LoadUsage) -> Saturation:
    """Apply the rules to one load."""
    return replace(_apply_rules(load), unmeasured_backend=describe_unmeasured_backend(load.run, load.arm))


def _apply_rules(load: LoadUsage) -> Saturation:
    if not load.blocks:
        return _unknown(f"the trials of {load.run.experiment} are not a steady load")
    if failure := _find_observed_failure(load):
        return failure
    found = next(filter(None, (rule(load) for rule in _RULES)), None) or _unknown(_explain_unknown(load))
    # Failed requests cost the servers nothing and keep the generator busy. A saturated backend often causes them.
    is_cause_of_errors = found.kind == "quota" or found.node in load.run.record.containers
    if offered_load.has_too_many_errors(load.blocks) and not is_cause_of_errors:
        return _unknown("too many requests failed")
    return _prefer_experiment(load, found)


def _find_observed_failure(load: LoadUsage) -> Saturation | None:
    """Return an unknown limit if a serving node was down, or if an observed fact explains the failed requests."""
    down = node_outages.describe_down_nodes(load.run, [node for block in load.blocks for node in block.nodes])
    causes = tuple(fact for fact in list_facts(load.run, load.blocks) if fact.explains_failures)
    return replace(_unknown(down or "too many requests failed"), failure_causes=causes) if down or causes else None


def _unknown(reason: str) -> Saturation:
    return Saturation("unknown", "", reason)


def _prefer_experiment(load: LoadUsage, found: Saturation) -> Saturation:
    """Return the verdict of the experiments that changed one setting, if they have decided, and otherwise `found`."""
    from labkit.analysis.statistics import bottleneck, compare  # imported late, because both import this package

    if not list_bottleneck_test_blocks(load.run) and not compare.comparisons(load.run):
        return found
    for row in iter_rows(filter_rows(bottleneck.bottleneck(load.run), workload=load.workload, arm=load.arm)):
        if kind := _PROVEN_KINDS.get(row.limit):
            if kind == found.kind != "unknown" and not found.is_cpuset:
                return replace(found, evidence=row.reason, is_proven=True)
            return Saturation(kind, bottleneck.BOTTLENECK_DESCRIPTIONS[row.limit], row.reason, is_proven=True)
    return found


# --- the rules ----------------------------------------------------------------------------------------------------


def _served_offered_load(load: LoadUsage) -> Saturation | None:
    reason = offered_load.explain_why_limited_by_offered_load(load.blocks)
    return Saturation("offered load", "the offered load", reason, is_proven=True) if reason else None


def _used_cpu_quota(load: LoadUsage) -> Saturation | None:
    if not load.quotas:
        return None
    candidates = pd.concat([load.means[load.means.index.isin(load.nodes)], _select_serving_containers(load)])
    limited = candidates[candidates.index.isin(load.quotas)]
    # A server with bursts of work is throttled before its mean CPU use reaches the limit.
    used, is_throttled = limited["cpu_percent_of_limit"], load.throttled_shares[limited.index] >= _MIN_THROTTLED_SHARE
    at_limit = used[(used >= 100 * _NEARLY_ALL) | (is_throttled & (used > _NEAR_LIMIT_PERCENT))]
    if at_limit.empty:
        return None
    names = [str(name) for name in at_limit.index]
    # A reading can exceed 100 %, as in older runs, whose turns were also sampled while the quota was still full.
    amounts = {name: "all" if at_limit[name] >= 99.5 else f"{at_limit[name]:.0f} %" for name in names}
    shares = (f"{name} used {amount} of its {load.quotas[name]:g} CPU" for name, amount in amounts.items())
    return Saturation("quota", f"the CPU quota of {join_with_and(names)}", join_with_and(shares), names[0])


def _filled_cpuset(load: LoadUsage) -> Saturation | None:
    full = {name: usage for name, usage in load.cpusets.items() if name in usage.busy_members and _is_full(usage)}
    if not full:
        return None
    serving = {*load.nodes, *_select_serving_containers(load).index}
    names = [str(name) for name in load.means["cpu_percent"][list(full)].nlargest(len(full)).index if name in serving]
    if not names:
        return None
    shares = dict.fromkeys(_describe_cpuset_use(full[name]) for name in sorted(names))
    resource = f"the {'cpusets' if len(shares) > 1 else 'cpuset'} of {join_with_and(sorted(names))}"
    return Saturation("quota", resource, ", and ".join(shares), names[0], is_cpuset=True)


def _is_full(cpuset: CpusetUsage) -> bool:
    """Return whether a cpuset was full. Unpinned programs can take a part of its cores, for which tasks then queue."""
    has_queue = cpuset.tasks >= cpuset.cores + 1
    return cpuset.percent >= 100 * _NEARLY_ALL or (has_queue and cpuset.percent > _NEAR_LIMIT_PERCENT)


def _describe_cpuset_use(cpuset: CpusetUsage) -> str:
    cores = f"{'their' if len(cpuset.busy_members) > 1 else 'its'} {format_quantity(cpuset.cores, 'core')}"
    queue = f", with {cpuset.tasks:.1f} tasks runnable on average" if cpuset.percent < 100 * _NEARLY_ALL else ""
    return f"{join_with_and(cpuset.busy_members)} used {min(cpuset.percent, 100):.0f} % of {cores}{queue}"


def _waited_for_write_log(load: LoadUsage) -> Saturation | None:
    if (share := _compute_slow_write_share(load)) < _LIMITING_WRITE_LOG_SHARE:
        return None
    each_ms = format_two_significant_digits(load.average(lambda block: block.write_log_median_ns) / 1e6)
    evidence = f"its writes to the data folder took {each_ms} ms each"
    evidence += f", and about {format_percent(share)} of the load generator's time"
    return Saturation("generator", "labkit's write log", evidence)


def _compute_slow_write_share(load: LoadUsage) -> float:
    """Return the write log's share of the generator's time; 0 if its folder was about as fast as a local one."""
    is_slow = load.average(lambda block: block.write_log_median_ns) >= _SLOW_WRITE_NS
    return load.average(lambda block: block.write_log_fraction) if is_slow else 0.0


def _kept_generator_busy(load: LoadUsage) -> Saturation | None:
    if load.cpu is None or _is_machine_full(load) or any(block.reported for block in load.blocks):  # k6 has threads
        return None
    busy = 1 - load.average(lambda block: block.generator_idle_fraction)
    evidence = f"it was running or waiting for a core {format_percent(busy)} of the time"
    if math.isnan(busy):  # older runs, and those on macOS, have only the CPU use
        percent = load.average(lambda block: block.generator_cpu_percent)
        busy, evidence = float(percent > MAX_GENERATOR_CPU_PERCENT), f"it used {percent:.0f} % of its core"
    if busy < _NEARLY_ALL:
        return None
    return Saturation("generator", "labkit's load generator", f"{evidence}, while {_describe_idle_cores(load)}")


def _filled_one_core(load: LoadUsage) -> Saturation | None:
    if not load.run.record.containers:
        return None
    node_percent = load.means.loc[load.means.index.isin(load.nodes), "cpu_percent"].sum()
    for name, row in _select_serving_containers(load).iterrows():
        percent, tasks = row["cpu_percent"], row["node_load"]
        if not _ONE_CORE_PERCENT[0] <= percent <= _ONE_CORE_PERCENT[1]:
            continue
        evidence = f"{name} used {percent:.0f} % of a core"
        if _ONE_TASK[0] <= tasks <= _ONE_TASK[1]:
            evidence += f", with {tasks:.1f} tasks runnable on average, which indicates one busy thread"
        elif math.isnan(tasks) and percent >= max(100 * _NEARLY_ALL, 1.5 * node_percent):
            evidence += ", all that one thread can use"  # without the load, only a container that dominates counts
        else:
            continue
        return Saturation("one core", f"a single thread of {name}", evidence, str(name))
    return None


def _filled_machine(load: LoadUsage) -> Saturation | None:
    if (cpu := load.cpu) is None or not _is_machine_full(load) or not _has_servers_cpu(load):
        return None
    used = load.server_cores | {OTHER_PROGRAMS: cpu.external_cores}
    if load.is_generator_on_machine:
        used |= {GENERATOR: cpu.generator, LAB: cpu.lab or 0.0, SERVICE: cpu.service or 0.0}
    largest = max(used, key=used.__getitem__)
    consumer = _name_consumer(load, largest)
    amount, of_nodes = format_two_significant_digits(used[largest]), sum(used.get(node, 0.0) for node in load.nodes)
    share = f"{consumer} used the most, {amount}"
    if largest not in load.nodes and of_nodes > used[largest]:
        share = f"{consumer} used {amount} cores, beside the nodes' {format_two_significant_digits(of_nodes)}"
    evidence = f"{format_percent(1 - cpu.idle / cpu.cores)} of the CPU was busy, and {share} cores"
    cores = format_quantity(cpu.cores, "core")
    if not load.is_generator_on_machine:
        return Saturation("machine", f"the {cores} of Docker's virtual machine", evidence, largest, consumer=consumer)
    return Saturation("machine", f"the machine's {cores}", evidence, largest, cores=cpu.cores, consumer=consumer)


def _name_consumer(load: LoadUsage, name: str) -> str:
    if name == OTHER_PROGRAMS and load.cpu and is_mostly_stolen(load.cpu):
        return "other virtual machines"
    if name == LAB and load.run.record.concurrent_loads:  # Their generators are children of this process.
        return "labkit, with the generator of the concurrent load,"
    if name == OTHER_PROGRAMS and describe_unmeasured_backend(load.run, load.arm):
        return "unmeasured processes"  # The backend may be one of them.
    if name == OTHER_PROGRAMS:
        return name_other_programs(load.cpu)
    return _CONSUMER_NAMES.get(name, name)


def _kept_connections_busy(load: LoadUsage) -> Saturation | None:
    is_direct = not request_stats.is_api_load(load.run) and not any(block.pools for block in load.blocks)
    if not is_direct or load.cpu is None or _is_machine_full(load) or not _has_servers_cpu(load):
        return None
    busy = load.average(lambda block: block.pool_busy_fraction)
    if not busy >= _NEARLY_ALL or _may_lack_cpu(load):
        return None
    connections, users = sum(load.blocks[0].connections.values()), load.blocks[0].vus
    pool = format_quantity(connections, "connection")
    evidence = f"{pool} had a request in flight {format_percent(busy)} of the time"
    evidence += f", while {_describe_idle_cores(load)}{_describe_main_wait(load)}"
    has_no_queue = users is not None and users <= connections
    return Saturation("connections", f"the number of {'users and ' if has_no_queue else ''}connections", evidence)


_RULES: tuple[Callable[[LoadUsage], Saturation | None], ...] = (
    _served_offered_load,
    _used_cpu_quota,
    _filled_cpuset,
    _waited_for_write_log,
    _kept_generator_busy,
    _filled_one_core,
    _filled_machine,
    _kept_connections_busy,
)


def _explain_unknown(load: LoadUsage) -> str:
    if load.cpu is None and has_failed_cpu_reading(load.run):
        return "readings of CPU use are missing"
    if load.cpu is None:
        return "the machine's CPU use was not measured"
    if not _has_servers_cpu(load):
        return "the servers' CPU use was not measured"
    if doubtful := _list_doubtful_quotas(load):
        return f"the samples do not show whether {join_with_and(doubtful)} reached the CPU quota"
    if doubtful := _list_doubtful_cpusets(load):
        return f"the samples do not show whether the cpuset of {join_with_and(doubtful)} was full"
    if _is_generator_doubtful(load):
        percent = load.average(lambda block: block.generator_cpu_percent)
        return f"the load generator used {percent:.0f} % of its core, and its idle time was not recorded"
    if has_only_samples(load.run):
        return f"{_describe_idle_cores(load)}, and the requests were not recorded"
    return f"nothing that was measured was saturated, and {_describe_idle_cores(load)}"


def _is_machine_full(load: LoadUsage) -> bool:
    """Return whether under 10 % of the CPU was idle, or under 20 % while the load generator waited for a core.

    With many short requests, the scheduler leaves about a tenth of two cores idle although tasks wait for the other
    core. The generator is then never idle, yet uses only half a core, and a second one would not help.
    """
    assert load.cpu is not None
    is_never_idle = load.average(lambda block: block.generator_idle_fraction) <= 1 - _NEARLY_ALL
    waited_for_core = is_never_idle and load.average(lambda block: block.generator_cpu_percent) < _NEAR_LIMIT_PERCENT
    is_nearly_full = load.cpu.idle < _MAX_STRANDED_IDLE_SHARE * load.cpu.cores
    return load.cpu.is_saturated or (is_nearly_full and waited_for_core and load.is_generator_on_machine)


def _may_lack_cpu(load: LoadUsage) -> bool:
    """Return whether a limited server or a slow generator may be the reason why the connections were busy."""
    return bool(_list_doubtful_quotas(load) or _list_doubtful_cpusets(load)) or _is_generator_doubtful(load)


def _is_generator_doubtful(load: LoadUsage) -> bool:
    """Return whether a generator may have been saturated below full CPU use, which only its idle time would show."""
    has_idle_time = not math.isnan(load.average(lambda block: block.generator_idle_fraction))
    return not has_idle_time and load.average(lambda block: block.generator_cpu_percent) > _NEAR_LIMIT_PERCENT


def _list_doubtful_quotas(load: LoadUsage) -> list[str]:
    """List the serving nodes and containers that came near their CPU quota, or whose use of it was not sampled."""
    used = load.means["cpu_percent_of_limit"]
    limited = [node for node in load.blocks[0].nodes if node in load.quotas]
    # An older run has no throttled periods, which would rule out the quota of a backend.
    containers = [name for name in _select_serving_containers(load).index if name in load.quotas]
    limited += [name for name in containers if math.isnan(load.throttled_shares[name])]
    return [node for node in limited if not used.get(node, math.nan) <= _NEAR_LIMIT_PERCENT]


def _list_doubtful_cpusets(load: LoadUsage) -> list[str]:
    """List the serving nodes whose cpuset was nearly full, had a task for each core, or was not sampled."""
    pinned = {node: usage for node, usage in load.cpusets.items() if node in load.blocks[0].nodes}
    return [node for node, use in pinned.items() if use.tasks >= use.cores or not use.percent <= _NEAR_LIMIT_PERCENT]


def _has_servers_cpu(load: LoadUsage) -> bool:
    """Return whether the measured cores are the servers' too. Attached servers may be on another machine."""
    return any(node in load.server_cores for node in load.nodes)


def _select_serving_containers(load: LoadUsage) -> pd.DataFrame:
    """Return the means of the containers, other than nodes, that may have served requests, the busiest first."""
    samples = filter_rows(load.samples, metric="cpu_percent")["node"].value_counts()
    is_excluded = load.means.index.isin([*load.nodes, *list_backends_of_other_arms(load.run, load.arm)])
    means = load.means[~is_excluded & (samples[load.means.index] >= _MIN_SAMPLES)]
    # The traffic is NaN for a container on the host's network, which therefore stays a candidate.
    is_offline = means["received_bytes_per_s"] + means["sent_bytes_per_s"] < _MIN_TRAFFIC_BYTES_PER_S
    return means[~is_offline].sort_values("cpu_percent", ascending=False)


def _describe_idle_cores(load: LoadUsage) -> str:
    assert load.cpu is not None
    return f"{format_two_significant_digits(load.cpu.idle)} of {format_quantity(load.cpu.cores, 'core')} were idle"


def _describe_main_wait(load: LoadUsage) -> str:
    profile = wait_events.build_wait_profiles(load.run).get((load.workload, load.arm))
    if profile is None or profile.is_too_sparse:
        return ""
    shares = profile.averages / profile.averages.sum()
    where = "on CPU" if shares.idxmax() == wait_events.CPU else f"in the wait event {shares.idxmax()}"
    return f"; active sessions spent {format_percent(shares.max())} of their time {where}"
