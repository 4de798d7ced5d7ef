"""Operating system facilities that providers, HA managers and load balancers need on this machine.

The package covers binaries, processes, user accounts, ports and shared memory.
It imports no provider, HA manager or load balancer.
"""
