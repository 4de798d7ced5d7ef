"""SHA-256 digests that verify recorded data: whole files, the lines of an append-only file, and run.json itself."""

import hashlib
import json
from pathlib import Path

from labkit._internal.remedies import make_text_remedy
from labkit.errors import RunDamaged
from labkit.results.schema import AppendOnlyFileDigest

ALGORITHM = "sha256"  # With CPU support this is hashlib's fastest hash, and `sha256sum` can verify it.
MISMATCH = f"does not match its recorded {ALGORITHM} checksum"


def hash_file(file: Path) -> str:
    """Return the digest of a file, reading it in chunks. Raises RunDamaged."""
    try:
        with file.open("rb") as opened:
            return f"{ALGORITHM}:{hashlib.file_digest(opened, ALGORITHM).hexdigest()}"
    except OSError as error:
        raise make_damage_error(file, f"cannot be read: {error.strerror}") from error


def hash_text(text: str) -> str:
    """Return the digest of `text` encoded as UTF-8. A file with the same bytes has the same digest."""
    return _hash_bytes(text.encode())


def hash_lines(file: Path) -> AppendOnlyFileDigest:
    """Return the length and digest of a file's complete lines. A missing file counts as empty. Raises RunDamaged."""
    content = _read_bytes(file)
    complete = content[: content.rfind(b"\n") + 1]
    return AppendOnlyFileDigest(bytes=len(complete), digest=_hash_bytes(complete))


def verify_lines(file: Path, recorded: AppendOnlyFileDigest, *, ended: bool) -> None:
    """Raise RunDamaged if an append-only file's recorded lines changed, or lines were added after the run `ended`."""
    content = _read_bytes(file)
    if recorded.bytes and not file.exists():
        raise make_damage_error(file, "is missing")
    if len(content) < recorded.bytes or _hash_bytes(content[: recorded.bytes]) != recorded.digest:
        raise make_damage_error(file, MISMATCH)
    if ended and len(content) > recorded.bytes:
        raise make_damage_error(file, "has lines that were added after the run ended")


def hash_run_record(content: str | bytes) -> str:
    """Return the digest of the content of run.json, ignoring its formatting and its own `seal` field."""
    fields = json.loads(content)
    fields.pop("seal", None)
    return _hash_bytes(json.dumps(fields, sort_keys=True, separators=(",", ":")).encode())


def make_damage_error(file: Path, damage: str, advice: str = "restore it from a copy of the run") -> RunDamaged:
    """Build the RunDamaged error for a file. `damage` is the text after the file's name, such as "is missing"."""
    return RunDamaged(f"{file} {damage}; results that depend on this file are unknown", remedy=make_text_remedy(advice))


def _read_bytes(file: Path) -> bytes:
    try:
        return file.read_bytes() if file.exists() else b""
    except OSError as error:
        raise make_damage_error(file, f"cannot be read: {error.strerror}") from error


def _hash_bytes(content: bytes) -> str:
    return f"{ALGORITHM}:{hashlib.new(ALGORITHM, content).hexdigest()}"
