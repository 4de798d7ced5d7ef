"""After typical use, labkit has patched no other library, and has left Python's hooks alone."""

import subprocess
import sys

import pytest
from fixtures import cheap_logins

PROGRAM = """
import inspect, sys
import labkit

with labkit.cluster(replicas=0) as cluster:
    node = cluster.primary()
    repr((node.url, node.log(), node.sql("EXPLAIN SELECT 1"), node.sql("SELECT pg_current_wal_lsn()")))
    run = labkit.load_test(cluster, "insert", rate=20, duration_s=0.5, warmup_s=0)
run.plot("throughput"), run.log(), run.report()

def is_from_labkit(value):
    if inspect.isfunction(value):  # functools.wraps copies __module__
        return value.__globals__.get("__name__", "").startswith("labkit")
    return str((value if isinstance(value, type) else type(value)).__module__).startswith("labkit")

def list_members(owner):
    # A registry, such as PyYAML's representers, is a public dict in a class. A private one may be a mere cache.
    for name, value in list(vars(owner).items()):
        yield name, value
        if isinstance(owner, type) and type(value) is dict and not name.startswith("_"):
            yield from ((name, key) for key in value)

modules = [
    module for name, module in list(sys.modules.items())
    if inspect.ismodule(module) and not name.startswith(("labkit", "__main__", "__mp_main__"))
]
classes = {value for module in modules for _, value in list_members(module) if issubclass(type(value), type)}
patched = [
    f"{owner.__name__}.{name}"
    for owner in [*modules, *classes] for name, value in list_members(owner) if is_from_labkit(value)
]
assert not patched, patched
assert not any(map(is_from_labkit, sys.meta_path)), sys.meta_path
assert sys.excepthook is sys.__excepthook__
"""


@pytest.mark.slow
def test_labkit_patches_no_library_and_installs_no_import_finder_or_excepthook() -> None:
    program = cheap_logins.build_prelude() + PROGRAM
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done.stderr
