"""The cpu-budget experiment: read throughput as nodes are added, on shared CPU and with a CPU quota per node.

It separates the effect of more servers from the effect of more CPU.
"""
