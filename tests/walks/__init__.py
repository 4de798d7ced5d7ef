"""Random walks over real clusters: commands and faults as steps, and rules that must hold after each.

    make walks WALKS=100 SEED=1
    PYTHONPATH=tests .venv/bin/python -m walks --again "3 nodes; kill the primary; labkit failover"

A walk is a node count and a list of step names. A walk that breaks a rule (an invariant) is shrunk to a shorter one
that breaks the same rule, and is printed in a form that `--again` replays.
"""
