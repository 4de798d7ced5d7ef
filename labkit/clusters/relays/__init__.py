"""TCP relays that simulate the network between embedded servers.

Nodes and an HA manager's DCS connect to each other through a relay process, which can delay or drop their traffic.
"""
