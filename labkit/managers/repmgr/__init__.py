"""repmgr as an HA manager.

A repmgrd on every node watches the primary, and runs repmgr to promote its node or to follow a new primary. There is no
DCS: repmgr keeps its state in replicated tables.
"""
