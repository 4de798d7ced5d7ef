"""The service's histograms, compared with those of prometheus_client."""

from hypothesis import given
from hypothesis import strategies as st
from prometheus_client import CollectorRegistry, Histogram, generate_latest

from labkit.loadgen.service.metrics import BUCKETS_S, PerNodeHistogram

NAME, TEXT = "labkit_query_seconds", "How long."


@given(st.dictionaries(st.sampled_from(["pg1", "pg2"]), st.lists(st.integers(0, 30_000_000))))
def test_histogram_exposition_matches_prometheus_client(durations_us: dict[str, list[int]]) -> None:
    ours, theirs = CollectorRegistry(), CollectorRegistry()
    nodes = PerNodeHistogram(NAME, TEXT, ours)
    histogram = Histogram(NAME, TEXT, ["node"], registry=theirs, buckets=BUCKETS_S)
    for node, of_node in durations_us.items():
        add, observe = nodes.for_node(node).add, histogram.labels(node).observe
        for duration_us in of_node:
            add(1000 * duration_us)
            observe(duration_us / 1e6)

    def lines(registry: CollectorRegistry) -> list[str]:
        return [line for line in generate_latest(registry).decode().splitlines() if "_created" not in line]

    actual, expected = ([line.rpartition(" ") for line in lines(registry)] for registry in (ours, theirs))
    assert [name for name, _, _ in actual] == [name for name, _, _ in expected]
    for (name, _, value), (_, _, wanted) in zip(actual, expected, strict=True):
        assert value == wanted or abs(float(value) - float(wanted)) < 1e-6, name
