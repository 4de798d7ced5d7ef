"""A report's chart of wait events: active sessions stacked by event, and a sentence on the main wait of each arm."""

from collections.abc import Mapping

from markupsafe import Markup

from labkit.analysis.formatting import arm_label
from labkit.analysis.frames.wait_events import OTHER, WaitProfile, build_wait_profiles, choose_chart_events
from labkit.analysis.html_charts.markup import Tone, tag
from labkit.analysis.html_charts.panels import PlotRows
from labkit.analysis.html_charts.scales import Axis
from labkit.analysis.html_charts.xy_plot import Plot, Series
from labkit.results.store import Run

_TONES: tuple[Tone, ...] = ("green", "red", "blue", "yellow", "purple", "sky")
_HINT = "Client sessions of all nodes, from pg_stat_activity. CPU includes the wait for a free core."


def assign_event_tones(profiles: list[WaitProfile]) -> dict[str, Tone]:
    """Return the colour of each layer in charts of `profiles`, from the bottom up. CPU is always green."""
    return {**dict(zip(choose_chart_events(profiles), _TONES, strict=False)), OTHER: "grey"}


def render_wait_events(run: Run) -> Markup:
    """Render a sentence and a chart for each workload and arm whose samples show its waits.

    The others share one sentence. If no arm has anything to show, return "".
    """
    profiles, parts = build_wait_profiles(run), []
    tones = assign_event_tones([profile for profile in profiles.values() if not profile.is_too_sparse])
    omitted = [key for key, profile in profiles.items() if profile.is_too_sparse and not profile.note]
    for workload in dict.fromkeys(workload for workload, _ in profiles):
        arms = {arm_label(arm): profile for (name, arm), profile in profiles.items() if name == workload}
        for arm, profile in arms.items():
            name = tag("b", f"{workload}, {arm}: ") if len(profiles) > 1 else ""
            if profile.note or not profile.is_too_sparse:
                note = tag("small", f" {profile.note}") if profile.note else ""
                parts.append(tag("p", name, profile.describe_main_wait(), note))
        end_s = max(profile.widths_s.sum() for profile in arms.values())
        plots = [_build_plot(arm, profile, tones, end_s) for arm, profile in arms.items() if not profile.is_too_sparse]
        if plots:
            parts.append(PlotRows("Active sessions by wait event", {workload: plots}, _HINT).html())
    if parts and omitted:
        names = "; ".join(f"{workload}, {arm_label(arm)}" for workload, arm in omitted)
        parts.append(tag("p", tag("b", f"{names}: "), "Sampling caught too little of the work to name a main wait."))
    return Markup().join(parts)


def _build_plot(title: str, profile: WaitProfile, tones: Mapping[str, Tone], end_s: float) -> Plot:
    layers = profile.select_layers(list(tones))
    tops = layers.cumsum(axis="columns")
    series = [
        Series(name, list(tops.index), list(tops[name]), tones[name], "columns", base=list(tops[name] - layers[name]))
        for name in layers.columns
    ]
    return Plot(title, series, Axis("measured time", "s", low=0, high=end_s), Axis("active sessions"), height=9)
