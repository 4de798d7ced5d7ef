"""Patroni, with etcd for what it knows: https://patroni.readthedocs.io"""
