"""A callable module: `labkit.audit(run, on=node)` runs an audit, and the old `labkit.audit.NAME` still resolves."""

import sys

from labkit._internal import deprecation

sys.modules["labkit.audit"] = sys.modules[__name__]
deprecation.support_legacy_names("labkit.audit")
deprecation.make_module_callable(__name__, "labkit.experiments.load_test.row_audit")
