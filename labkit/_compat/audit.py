"""`labkit.audit(run, on=node)`, with the functions of the module that had this name in earlier releases."""

import sys

from labkit._internal import deprecation

sys.modules["labkit.audit"] = sys.modules[__name__]
deprecation.names("labkit.audit")
deprecation.also_a_function(__name__, "labkit.experiments.kit.row_audit")
