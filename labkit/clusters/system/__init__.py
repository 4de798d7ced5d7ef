"""Operating system facilities that providers, HA managers and load balancers need on this machine.

The package covers binaries, processes, user accounts, ports and shared memory. It imports none of its users.
"""
