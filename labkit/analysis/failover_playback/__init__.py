"""Animated playback of recorded failovers. Each moment shows the rows that promoting each replica would lose.

`run_reader` turns a run into a FailoverRecord. `loss_bounds` works out which node was the primary and which rows each
replica was missing. `server_views`, `narration` and `run_replay` turn that into animation frames.
"""

from labkit.analysis.failover_playback.run_replay import Replay, replay

__all__ = ["Replay", "replay"]
