"""The program that a guard runs after its owner has died; see teardown_guard.py."""

import sys

from labkit.clusters.reservation.teardown_guard import run_guard_action

if __name__ == "__main__":
    run_guard_action(*sys.argv[1:])
