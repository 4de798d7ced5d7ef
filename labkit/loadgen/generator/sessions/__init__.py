"""Sessions that write registers and read them back through a read policy, and observers that read all shared ones.

A register is a row that holds a version. Each has one writer, who counts the version up, so that a reader who sees
version 7 knows that it has missed version 8. The shared registers have the keys 0, 1, …, and the first sessions as
their writers; after them each session has one of its own.
"""
