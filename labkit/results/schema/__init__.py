"""The schema of run.json and events.jsonl, as pydantic models. data/README.md describes the files.

Files store fields under their names. An unset field is not written, and an unknown field from a newer labkit is kept.

Import the models from this package, except events and answers, which come from their own modules.
"""

# ruff: noqa: F403
from labkit.results.schema.base import *
from labkit.results.schema.blocks import *
from labkit.results.schema.blocks import Asked as Asked
from labkit.results.schema.blocks import Cause as Cause
from labkit.results.schema.blocks import Replicated as Replicated
from labkit.results.schema.blocks import Reported as Reported
from labkit.results.schema.blocks import Standing as Standing
from labkit.results.schema.consistency import *
from labkit.results.schema.consistency import FirstReads as FirstReads
from labkit.results.schema.consistency import Found as Found
from labkit.results.schema.consistency import Judged as Judged
from labkit.results.schema.consistency import Moment as Moment
from labkit.results.schema.consistency import Served as Served
from labkit.results.schema.events import Event as Event
from labkit.results.schema.host_cpu import *
from labkit.results.schema.host_cpu import SHARE_THAT_MATTERS as SHARE_THAT_MATTERS
from labkit.results.schema.imported import *
from labkit.results.schema.interleaved import *
from labkit.results.schema.managed import *
from labkit.results.schema.managed import Acknowledged as Acknowledged
from labkit.results.schema.managed import Claim as Claim
from labkit.results.schema.managed import LeftOut as LeftOut
from labkit.results.schema.managed import Watched as Watched
from labkit.results.schema.record import *
from labkit.results.schema.record import Configured as Configured
from labkit.results.schema.record import Facts as Facts
from labkit.results.schema.record import Follower as Follower
from labkit.results.schema.record import Lines as Lines
from labkit.results.schema.record import Sampling as Sampling
from labkit.results.schema.record import Tuned as Tuned
from labkit.results.schema.record import record_of as record_of
from labkit.results.schema.routing import *
from labkit.results.schema.routing import Through as Through
