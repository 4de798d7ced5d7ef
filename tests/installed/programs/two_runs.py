import sys

import labkit

before, after = map(labkit.open_run, sys.argv[1:])
assert labkit.compare(before, after).loc["p99_ms", "relative_high"].max() < 0.1
