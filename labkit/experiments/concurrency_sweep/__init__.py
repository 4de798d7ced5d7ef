"""The concurrency-sweep experiment: throughput and latency as the number of concurrent users grows.

It fits the Universal Scalability Law to the results and extrapolates to more nodes.
"""
