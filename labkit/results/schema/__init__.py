"""The pydantic models of the JSON files in a run directory.

A field's name is its JSON key. An unset field is not written, and an unknown field from a newer labkit is kept.

Import the models from this package, except the events and those in answer.py, which come from their own modules.
"""

# ruff: noqa: F403
from labkit.results.schema.base import *
from labkit.results.schema.blocks import *
from labkit.results.schema.consistency import *
from labkit.results.schema.events import Event as Event
from labkit.results.schema.imported import *
from labkit.results.schema.interleaved_time_slices import *
from labkit.results.schema.managed_failover import *
from labkit.results.schema.routing import *
from labkit.results.schema.run_record import *
