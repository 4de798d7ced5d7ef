"""What run.json, blocks, trials and events hold, as types with documented fields. data/README.md shows the files.

Files hold a record's fields by their names. A field that was not set is not written; one that this labkit does not
know, because a newer one wrote it, is kept.

What a module of this package defines can be imported from here; events and answers are taken from their own modules.
"""

# ruff: noqa: F403
from labkit.run.schema.base import *
from labkit.run.schema.blocks import *
from labkit.run.schema.configured import *
from labkit.run.schema.consistency import *
from labkit.run.schema.events import Event as Event
from labkit.run.schema.host_cpu import *
from labkit.run.schema.imported import *
from labkit.run.schema.interleaved import *
from labkit.run.schema.managed import *
from labkit.run.schema.record import *
from labkit.run.schema.reported import *
from labkit.run.schema.routing import *
