"""Dollar signs in users' names are text in every figure, not matplotlib's formulas."""

import io

import matplotlib.pyplot as plt
import pytest
from fixtures.synthetic_runs import shares_samples
from matplotlib.text import Text

import labkit
from labkit import frames, plots
from labkit.analysis.matplotlib_plots.style import make_message_figure
from labkit.analysis.statistics import compare

pytestmark = pytest.mark.slow

NAME = "$1%$2"  # not a valid formula, and too short to be wrapped


def rename(frame):
    return frame.query("workload == 'get-user'").assign(workload=NAME)


FIGURES = {
    "cpu_shares": lambda run: plots.cpu_shares({NAME: run, "other": run}),
    "side_by_side": lambda run: plots.side_by_side({NAME: run}, ["throughput", "received"], label=NAME),
    "by_users": lambda run: plots.by_users({NAME: run}),
    "headline": lambda run: plots.headline(rename(frames.rounds(run)), rename(frames.rounds(run))),
    "differences": lambda run: plots.differences(rename(compare.arms(run))),
    "message": lambda _: make_message_figure(NAME),
}


@shares_samples
@pytest.mark.parametrize("name", [pytest.param("cpu_shares", marks=pytest.mark.quick), *list(FIGURES)[1:]])
def test_name_is_drawn_literally_and_other_formulas_still_work(name):
    figure = FIGURES[name](labkit.open_run("c3a299"))
    plt.close(figure)
    figure.savefig(io.BytesIO())
    assert any(NAME in text.get_text() for text in figure.findobj(Text))
    assert figure.axes[0].set_xlabel("$x^2$").get_parse_math()
    assert plt.rcParams["text.parse_math"]
