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
    profiles = build_wait_profiles(run)
    tones = assign_event_tones([profile for profile in profiles.values() if not profile.is_too_sparse])
    profiles_by_workload: dict[str, dict[str, WaitProfile]] = {}
    omitted_names = []
    for (workload, arm), profile in profiles.items():
        profiles_by_workload.setdefault(workload, {})[arm_label(arm)] = profile
        if not _has_own_sentence(profile):
            omitted_names.append(f"{workload}, {arm_label(arm)}")

    parts = []
    for workload, profiles_by_arm in profiles_by_workload.items():
        for arm, profile in profiles_by_arm.items():
            if _has_own_sentence(profile):
                heading = tag("b", f"{workload}, {arm}: ") if len(profiles) > 1 else ""
                parts.append(_render_main_wait(heading, profile))
        plots = _build_plots(profiles_by_arm, tones)
        if plots:
            parts.append(PlotRows("Active sessions by wait event", {workload: plots}, _HINT).html())
    if parts and omitted_names:
        names = "; ".join(omitted_names)
        parts.append(tag("p", tag("b", f"{names}: "), "Sampling caught too little of the work to name a main wait."))
    return Markup().join(parts)


def _has_own_sentence(profile: WaitProfile) -> bool:
    return bool(profile.note) or not profile.is_too_sparse


def _render_main_wait(heading: str, profile: WaitProfile) -> Markup:
    note = tag("small", f" {profile.note}") if profile.note else ""
    return tag("p", heading, profile.describe_main_wait(), note)


def _build_plots(profiles_by_arm: Mapping[str, WaitProfile], tones: Mapping[str, Tone]) -> list[Plot]:
    """Build a plot for each arm that has enough samples. All time axes are as long as the longest arm."""
    end_s = max(profile.widths_s.sum() for profile in profiles_by_arm.values())
    plots = []
    for arm, profile in profiles_by_arm.items():
        if not profile.is_too_sparse:
            plots.append(_build_plot(arm, profile, tones, end_s))
    return plots


def _build_plot(title: str, profile: WaitProfile, tones: Mapping[str, Tone], end_s: float) -> Plot:
    layers = profile.select_layers(list(tones))
    tops = layers.cumsum(axis="columns")
    series = [
        Series(name, list(tops.index), list(tops[name]), tones[name], "columns", base=list(tops[name] - layers[name]))
        for name in layers.columns
    ]
    return Plot(title, series, Axis("measured time", "s", low=0, high=end_s), Axis("active sessions"), height=9)
