"""The playground's front ends: a web page served on loopback, and a notebook widget.

Both send the engine's frames to the viewer and pass clicks back. Cluster logic belongs in the parent package.
"""
