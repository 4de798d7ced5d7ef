"""TCP relays between the nodes of an embedded cluster, which can delay or drop traffic.

The embedded provider uses them for network faults, and the HA managers also put them in front of their DCS.
"""
