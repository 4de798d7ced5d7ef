"""The read-consistency load: sessions write and read registers under a read policy, and observers take snapshots.

A register is a row that holds a version number, which its single writer increments, so a stale read shows as an old
version. The shared registers have the keys 0, 1, … and are written by the first sessions; the keys after them are
private, one per session.
"""
