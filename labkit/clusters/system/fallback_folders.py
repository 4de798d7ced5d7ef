"""The folders below /var/tmp for servers whose account cannot access the data folder. Importable on Windows too."""

import hashlib
from pathlib import Path

FALLBACK_ROOT = Path("/var/tmp")


def name_fallback(preferred: Path) -> str:
    """Return the name of the folder below /var/tmp that stands in for `preferred`."""
    key = hashlib.sha256(str(preferred).encode()).hexdigest()[:10]
    return f"{preferred.parent.name}-{key}"


def is_fallback_folder(folder: Path) -> bool:
    """Return whether `choose_server_folder` put `folder` below /var/tmp."""
    return folder.parent.name.startswith("labkit-") and folder.parent.parent == FALLBACK_ROOT.resolve()
