"""The `managed-failover` experiment, which compares HA managers such as Patroni under write load and faults.

It measures outages, lost rows and split brain. With `manager=external` it tests the user's own cluster instead.
"""
