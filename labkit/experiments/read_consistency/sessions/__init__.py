"""The load that tests read consistency: simulated users (sessions) write rows, and check what they read back.

The test rows are called registers. A register holds a version number, which its single writer increments, so a stale
read shows as an old version. A read policy picks the node for each read. Observers are extra clients that repeatedly
read all shared registers in one snapshot.

With n shared registers, sessions 0 to n - 1 write the keys 0 to n - 1. Each session also has a private register, whose
key is n plus the session's number.
"""
