"""The static website that `labkit site` builds with Sphinx.

It contains the documentation, the lessons with the output of their sample runs, an API reference and a gallery of runs.
The code that collects and renders these pages belongs here.
"""
