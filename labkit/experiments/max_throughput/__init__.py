"""The max-throughput experiment: a search for the highest request rate that keeps p99 latency within a limit.

Each trial is an open workload at a fixed rate.
"""
