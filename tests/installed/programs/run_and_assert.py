import labkit

run = labkit.run("failover", mode="ANY 1", think_s=0.02)
assert run.passed, run.problem
