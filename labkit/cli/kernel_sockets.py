"""The private folder for the Unix sockets of a Jupyter kernel."""

import os
import tempfile

# The maximum length of the temporary folder's path. A socket's whole path is limited to 103 bytes (107 on Linux).
_MAX_FOLDER_BYTES = 60


def create_socket_folder() -> tempfile.TemporaryDirectory[str]:
    """Create a temporary folder of mode 0700 with a short path.

    Jupyter's default folder, below the home folder, is not used because its path can be too long for a Unix socket.
    """
    default = tempfile.gettempdir()
    parent = default if len(os.fsencode(default)) <= _MAX_FOLDER_BYTES else "/tmp"
    return tempfile.TemporaryDirectory(prefix="labkit-kernel-", dir=parent)
