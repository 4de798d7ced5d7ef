"""The `promotion-crash` experiment: pg_promote() crashes the server if standby.signal cannot be deleted.

It reproduces each known cause, records the client's message and the server log, and repairs the replica.
"""
