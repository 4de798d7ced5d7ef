"""Patroni as an HA manager, with etcd as its DCS: https://patroni.readthedocs.io

This package configures and starts etcd and one Patroni per node, and controls the cluster through Patroni's REST API.
"""
