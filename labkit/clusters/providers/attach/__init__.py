"""The attach provider, for existing servers that labkit does not own.

It finds the servers through $LABKIT_ATTACH and checks their roles and privileges. It never starts, stops or
reconfigures them.
"""
