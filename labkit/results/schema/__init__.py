"""What run.json, blocks, trials and events hold, as types with documented fields. data/README.md shows the files.

Files hold a record's fields by their names. A field that was not set is not written; one that this labkit does not
know, because a newer one wrote it, is kept.

What a module of this package defines can be imported from here; events and answers are taken from their own modules.
"""

# ruff: noqa: F403
from labkit.results.schema.base import *
from labkit.results.schema.blocks import *
from labkit.results.schema.configured import *
from labkit.results.schema.consistency import *
from labkit.results.schema.events import Event as Event
from labkit.results.schema.host_cpu import *
from labkit.results.schema.imported import *
from labkit.results.schema.interleaved import *
from labkit.results.schema.managed import *
from labkit.results.schema.record import *
from labkit.results.schema.reported import *
from labkit.results.schema.routing import *
