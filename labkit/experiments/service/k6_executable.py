"""Finding the k6 executable. labkit does not include k6; users install it separately."""

import shutil

from labkit._internal.remedies import make_text_remedy

INSTALL_ADVICE = make_text_remedy(
    "install k6 (https://grafana.com/docs/k6/latest/set-up/install-k6) so that it is on PATH"
)


def find_k6_executable() -> str | None:
    """Return the path of k6, or None if it is not on PATH."""
    return shutil.which("k6")
