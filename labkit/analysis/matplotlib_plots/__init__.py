"""matplotlib figures of runs. `labkit.plots` lists the public ones."""
