"""Stacked bars of who used the machine's cores during each load."""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from labkit._internal.names import INLINE_SCRIPT_NAME
from labkit._internal.number_formatting import format_percent, format_quantity, format_two_significant_digits
from labkit.analysis.formatting import arm_label
from labkit.analysis.frames import containers
from labkit.analysis.frames.load_groups import RunsByTitle
from labkit.analysis.frames.load_usage import DOCKER_PROXY, LoadUsage, list_titled_usages
from labkit.analysis.frames.outside_backend import list_backend_processes
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.html_charts.bars import Bar, BarChart, Segment
from labkit.analysis.html_charts.markup import COLOURS, Tone

_GENERATOR, _PROXY, _SERVICE = "load generator", "Docker's proxy", "HTTP service"
_REST, _IDLE = "everything else", "idle"
_FIXED_TONES: dict[str, Tone] = {_GENERATOR: "purple", _PROXY: "sky", _SERVICE: "yellow", _REST: "grey", _IDLE: "pale"}
_SERVER_TONES: tuple[Tone, ...] = ("blue", "red", "green", "yellow")
_CHANNEL_LEVELS = range(50, 191, 20)  # without the extremes, which glare beside the tones
_LUMA_WEIGHTS, _DISTANCE_WEIGHTS = (0.3, 0.59, 0.11), (3, 4, 2)  # of red, green and blue
_VISIBLE_LUMA = 65, 190  # on a white and on a dark background


def build_cpu_shares_chart(runs: RunsByTitle) -> BarChart:
    """Chart a bar for each workload and arm, as long as the servers' machine has cores. Raises BadInput."""
    named = list_titled_usages(runs)
    loads = [load for _, load in named]
    hidden = {DOCKER_PROXY, *containers.list_idle_containers([load.run for load in loads])}
    nodes = sorted({node for load in loads for node in load.nodes}, key=str.lower)
    others = sorted({name for load in loads for name in load.server_cores} - {*nodes, *hidden})
    has_service = any(load.cpu and load.cpu.service for load in loads)
    servers = _colour_servers([*nodes, *others], has_service=has_service)
    bars = [_build_bar(label_load(name, load), load, servers) for name, load in named]
    cores = sorted({load.cpu.cores for load in loads if load.cpu})
    hint = _describe_outside_processes(loads)
    machine = "Docker's virtual machine" if hint else "the machine"
    size = format_quantity(cores[0], "core") if len(cores) == 1 else "cores"
    return BarChart(f"Who used the {size} of {machine}", bars, hint, most=max(cores, default=1))


def _colour_servers(names: Sequence[str], *, has_service: bool) -> dict[str, Segment]:
    """Return an empty segment for each node and container, in a colour that nothing else in the chart has."""
    tones = [tone for tone in _SERVER_TONES if not (has_service and tone == _FIXED_TONES[_SERVICE])]
    segments = {name: Segment(name, 0.0, tone=tone) for name, tone in zip(names, tones, strict=False)}
    further = zip(names[len(tones) :], _generate_further_colours(), strict=False)
    return segments | {name: Segment(name, 0.0, colour=colour) for name, colour in further}


def _generate_further_colours() -> Iterator[str]:
    """Yield hex codes, each as far as possible from the tones and from the earlier ones."""
    grid = np.array(list(itertools.product(_CHANNEL_LEVELS, repeat=3)))
    luma = grid @ _LUMA_WEIGHTS
    candidates = grid[(luma >= _VISIBLE_LUMA[0]) & (luma <= _VISIBLE_LUMA[1])]
    used = [list(bytes.fromhex(colour.removeprefix("#"))) for colour in COLOURS.values()]
    while True:
        distances = (candidates[:, np.newaxis] - used) ** 2 @ _DISTANCE_WEIGHTS
        used.append(candidates[distances.min(axis=1).argmax()].tolist())
        yield f"#{bytes(used[-1]).hex()}"


def _describe_outside_processes(loads: Sequence[LoadUsage]) -> str:
    """Name what ran outside Docker's virtual machine; "" if the bars show labkit's own machine."""
    if all(load.is_generator_on_machine for load in loads):
        return ""
    has_backend = all(list_backend_processes(load.run) for load in loads)
    return f"the load generator{' and the backend' if has_backend else ''} ran outside it"


def label_load(name: str, load: LoadUsage) -> str:
    """Label a load by its workload, and by its arm or title `name`."""
    is_titled_script = load.workload == INLINE_SCRIPT_NAME and name.endswith(f": {load.arm}")
    name = name.removesuffix(load.arm) + arm_label(load.arm) if name.endswith(load.arm) else name
    return name if is_titled_script or name.startswith(load.workload) else f"{load.workload}, {name}"


def _build_bar(label: str, load: LoadUsage, servers: Mapping[str, Segment]) -> Bar:
    if quota := _describe_quotas(load):
        label += f" ({quota})"
    if (cpu := load.cpu) is None:
        return Bar(label, None, "not measured")
    used = {name: load.server_cores[name] for name in servers if name in load.server_cores}
    if load.is_generator_on_machine:
        proxy = load.server_cores.get(DOCKER_PROXY, 0.0)
        used |= {_SERVICE: cpu.service or 0.0, _GENERATOR: cpu.generator, _PROXY: proxy}
    busy = cpu.cores - cpu.idle
    # The machine counts its CPU time in ticks, so the processes' exact times can add up to slightly more.
    scale = min(1.0, busy / sum(used.values())) if any(used.values()) else 1.0
    used = {name: cores * scale for name, cores in used.items() if cores or name in servers}
    used |= {_REST: max(busy - sum(used.values()), 0.0), _IDLE: cpu.idle}
    segments = {name: Segment(name, 0.0, tone=tone) for name, tone in _FIXED_TONES.items()} | dict(servers)
    parts = [
        replace(segments[name], value=cores, text=f"{format_two_significant_digits(cores)} cores")
        for name, cores in used.items()
    ]
    return Bar(label, float(cpu.cores), f"{format_percent(busy / cpu.cores)} busy", parts=parts)


def _describe_quotas(load: LoadUsage) -> str:
    """Name the CPU quotas of the shown servers, unless the name of the workload already does."""
    if any(block.node_cpus or not block.has_results for block in load.blocks):
        return ""
    quotas = group_by(load.quotas, load.quotas.__getitem__)
    return "; ".join(f"quota of {cpus:g} CPU for {_name_servers(names, load)}" for cpus, names in quotas.items())


def _name_servers(names: Sequence[str], load: LoadUsage) -> str:
    return "each node" if len(names) > 1 and set(names) == set(load.nodes) else ", ".join(names)
