"""An undo removes the lines that the failover has added to pg_hba.conf, and no others."""

import pytest

from labkit.clusters.providers.compose.replication_access import strip_added_lines


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b"own\r\n\n# added\na\nb\n", b"own\r\n"),
        (b"own\n# added\na\nb\n", b"own"),
        (b"own\n# added\na\nb\nlater\n", b"own\nlater\n"),
        (b"b\n\n# added\na edited\nbetween\nb\nb\n", b"b\na edited\nbetween\nb\n"),
        (b"own\na\nb\n", b"own\na\nb\n"),
    ],
)
def test_the_users_lines_stay(content: bytes, expected: bytes) -> None:
    assert strip_added_lines(content, ["# added", "a", "b"]) == expected
