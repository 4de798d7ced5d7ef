"""The checks of `labkit doctor` on machines that the tests cannot run on."""

import platform

import psutil
import pytest

from labkit.cli import doctor

APPLE_SILICON = "Darwin Kernel Version 20.4.0: Thu Apr 22 21:46:41 PDT 2021; root:xnu-7195.101.2~1/RELEASE_ARM64_T8101"
INTEL_MAC = "Darwin Kernel Version 20.4.0: Thu Apr 22 21:46:47 PDT 2021; root:xnu-7195.101.2~1/RELEASE_X86_64"


@pytest.mark.parametrize(
    ("kernel", "machine", "psutil_version", "status"),
    [
        (APPLE_SILICON, "x86_64", (7, 2, 2), "warn"),
        (APPLE_SILICON, "x86_64", (8, 0, 0), "ok"),
        (APPLE_SILICON, "arm64", (7, 2, 2), "ok"),
        (INTEL_MAC, "x86_64", (7, 2, 2), "ok"),
        ("", "", (7, 2, 2), "ok"),
    ],
)
def test_intel_python_on_apple_silicon_gets_a_warning(monkeypatch, kernel, machine, psutil_version, status):
    monkeypatch.setattr(platform, "version", lambda: kernel)
    monkeypatch.setattr(platform, "machine", lambda: machine)
    monkeypatch.setattr(psutil, "version_info", psutil_version)
    check = doctor._check_python()
    assert check.status == status
    assert ("not measured" in check.found) == (status == "warn")
