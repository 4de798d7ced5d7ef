"""The playground's front ends: a web page served on loopback, and a notebook widget.

Both send the animation frames of a `PlaygroundEngine` to the browser, and pass the user's clicks back. Cluster logic
belongs in the parent package.
"""
