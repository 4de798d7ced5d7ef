import labkit

run = labkit.open_run("latest")
r = run.requests()
print((r.latency_ms < 5).groupby([r.arm, r.node]).mean())
