"""The guard for readings, and the test suite's check that it hides no bug."""

import os

import psutil
import pytest
from fixtures.failed_readings import fail, pop_unexpected_tracebacks

from labkit._internal.optional_readings import OptionalReading
from labkit.cli import doctor
from labkit.clusters.system import host_info
from labkit.kit.parameters.generator_count import count_generators_for_machine


def test_only_an_unexpected_exception_reaches_the_test_suite(reading_errors_file):
    for error in (OSError("no file"), psutil.NoSuchProcess(1), TypeError("a\nbug")):
        with OptionalReading() as reading:
            raise error
    assert reading.failure == "TypeError: a bug"
    (traceback,) = pop_unexpected_tracebacks(reading_errors_file)
    assert "TypeError" in traceback


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, SystemExit])
def test_an_interrupt_passes(interrupt):
    with pytest.raises(interrupt), OptionalReading():
        raise interrupt


def test_unknown_memory_does_not_limit_the_generators(monkeypatch):
    monkeypatch.setattr(psutil, "virtual_memory", fail)
    monkeypatch.setattr(os, "sysconf", fail)
    monkeypatch.setattr("labkit.clusters.system.resource_limits._iter_cgroup_folders", fail)
    monkeypatch.setattr("labkit.clusters.system.machine.count_usable_cores", lambda: 16)
    assert host_info.describe_host().memory_bytes == 0
    assert count_generators_for_machine() == 4


@pytest.mark.slow
def test_doctor_warns_about_a_figure_that_it_cannot_read(monkeypatch):
    for name in ("virtual_memory", "disk_usage", "cpu_count"):
        monkeypatch.setattr(psutil, name, fail)
    failed = {check.name: check.status for check in doctor.run_checks() if "InjectedFailure" in check.found}
    assert failed == {"disk": "warn", "memory": "warn"}
