"""Random walks over real clusters: commands and faults as steps, and rules that must hold after each.

    make walks WALKS=100 SEED=1
    PYTHONPATH=tests .venv/bin/python -m walks --again "3 nodes; kill the primary; labkit failover"

A walk is a number of nodes and a list of steps by their names. One that breaks a rule is shortened as long as it still
breaks that rule, and can be taken again as it was printed.
"""
