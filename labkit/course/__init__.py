"""Extra: the course, with lessons, exercises, demos, the playground and the static site.

It is built on labkit's experiments, analysis and clusters. Outside this package, only the CLI and the public API import
it.
"""
