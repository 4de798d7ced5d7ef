"""One Chromium for the tests of a file."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from benchmarks.browser import Browser as Browser
from benchmarks.browser import launch_chromium


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with launch_chromium(tmp_path_factory.mktemp("browser")) as tab:
        yield tab
