import labkit

run = labkit.run("failover", mode="ANY 1")
assert run.passed, run.problem
