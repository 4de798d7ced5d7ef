"""Speeds up importing nbformat by postponing the import of rfc3987_syntax.

nbformat and papermill import jsonschema, which imports rfc3987_syntax. That package builds its IRI grammar at import
time: 1.4 s of CPU for a string format that notebooks do not use.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType

_MODULE_NAME = "rfc3987_syntax"


def import_jsonschema_without_rfc3987() -> None:
    """Import jsonschema with a temporary stub for rfc3987_syntax, which loads the real module on first use.

    Call this only from labkit's own commands. In a user's program, another thread could import the stub by accident.
    """
    if _MODULE_NAME in sys.modules or not (find_spec(_MODULE_NAME) and find_spec("jsonschema")):
        return
    stub = sys.modules[_MODULE_NAME] = ModuleType(_MODULE_NAME)
    vars(stub)["is_valid_syntax"] = lambda term, value: import_module(_MODULE_NAME).is_valid_syntax(term, value)
    try:
        import_module("jsonschema")
    finally:
        del sys.modules[_MODULE_NAME]
