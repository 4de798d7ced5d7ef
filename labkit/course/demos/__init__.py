"""Interactive demos for the lessons: temporary live servers, a few buttons and a chart of their effect.

Each demo is in a module named after its experiment. The other modules hold the base classes, the widget and the read
load that the demos share.
"""
