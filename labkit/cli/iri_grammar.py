"""The grammar of IRIs, built when one is checked and not with the import of nbformat.

jsonschema, which nbformat and papermill import, brings rfc3987_syntax along, and that builds its grammar as it is
imported: 1.4 s of CPU for a format that no notebook has.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType

_NAME = "rfc3987_syntax"


def build_on_demand() -> None:
    """Import jsonschema with a stand-in for rfc3987_syntax, which is gone again when this returns.

    For labkit's own commands alone: in another program, a thread could import the stand-in meanwhile.
    """
    if _NAME in sys.modules or not (find_spec(_NAME) and find_spec("jsonschema")):
        return
    stand_in = sys.modules[_NAME] = ModuleType(_NAME)
    vars(stand_in)["is_valid_syntax"] = lambda term, value: import_module(_NAME).is_valid_syntax(term, value)
    try:
        import_module("jsonschema")
    finally:
        del sys.modules[_NAME]
