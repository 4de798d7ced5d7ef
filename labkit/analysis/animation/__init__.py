"""The animated diagram of a cluster, shared by the playground and by failover replays.

`frame` defines the data of one moment, and the JavaScript in js/ draws it on live pages, in reports and in notebooks.
The playground and the replays build their own frames.
"""

# ruff: noqa: F403
from labkit.analysis.animation.captions import *
from labkit.analysis.animation.component import *
from labkit.analysis.animation.frame import *
