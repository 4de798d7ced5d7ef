"""Recognise files that are often mistaken for a log of requests, so that a refusal can name the remedy."""

from __future__ import annotations

import re
from pathlib import Path

from labkit.errors import BadInput

_JMETER_LOG = "`jmeter -l FILE` writes the log of single requests that is needed"
_KINDS = {
    r"# ?Samples.*(Median|% Line)|aggregate_report_median": f"an Aggregate Report of JMeter; {_JMETER_LOG}",
    r"# ?Samples|aggregate_report_count|^\W?TOTAL\W.*\d%": f"a Summary Report of JMeter; {_JMETER_LOG}",
    r'"sampleCount"\s*:|Apache JMeter Dashboard': f"a part of JMeter's dashboard report; {_JMETER_LOG}",
    r"^summary [+=] +\d| o\.a\.j\.|^Creating summariser": f"JMeter's console output or jmeter.log; {_JMETER_LOG}",
    r"<jmeterTestPlan": f"a test plan of JMeter; {_JMETER_LOG}",
    r"^(transaction type:|tps = |pgbench \(\d|progress: \d)": "what pgbench prints; `pgbench -l` writes the log",
    r'"root_group"|"metrics"\s*:\s*\{': (
        "a summary of k6, without single requests; `k6 run --out json=FILE` writes them, and `labkit import k6 FILE` "
        "shows a summary alone"
    ),
    r'\A\s*(\[|\{\s*\n)[^\0]*"type"\s*:\s*"(Metric|Point)"': "reformatted JSON of k6; give it with one point per line",
    r'"type"\s*:\s*"(Metric|Point)"|metric_name.timestamp.metric_value': "a log of k6; use `labkit import k6`",
    r"<testResults|timeStamp.elapsed.label": "a log of JMeter; use `labkit import jmeter`",
    r"\A\d+ \d+ \d+ \d+ [1-3]\d{9} \d+": "a log of pgbench; use `labkit import pgbench`",
}


class NotALog(BadInput):
    """A file of another kind altogether, such as the script beside the logs."""


def refusal(file: Path, head: str, otherwise: str) -> NotALog:
    """Return the error for a file that begins with `head`: what it is if that is known, else `otherwise`."""
    return recognise(file, head) or NotALog(f"{file} {otherwise}")


def recognise(file: Path, head: str) -> NotALog | None:
    """Return the error for a file that begins with `head`, if it is of a known kind."""
    kinds = (kind for pattern, kind in _KINDS.items() if re.search(pattern, head[:4096], re.MULTILINE))
    return next((NotALog(f"{file} is {kind}") for kind in kinds), None)
