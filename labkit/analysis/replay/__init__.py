"""A recorded failover as frames of the picture: at each moment, what would be lost if this server took over now?

run -> Takeover (recorded.py) -> who reigns, who lacks what (reigns.py, lacking.py) -> frames (scene.py, story.py)
"""

from labkit.analysis.replay.shown import Replay, replay

__all__ = ["Replay", "replay"]
