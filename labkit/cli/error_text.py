"""Formats errors and remedies for the terminal, with each remedy as a shell command."""

from collections.abc import Sequence

from labkit._internal import distribution, error_text, missing_packages, paths
from labkit._internal.remedies import Remedy
from labkit.errors import LabkitError


def format_error(error: LabkitError) -> str:
    """Format an error for the terminal: its reason, remedies and log excerpt, then any exception notes."""
    return "\n".join(
        [
            error_text.format_error(error, error_text.format_remedy_for_shell),
            *map(error_text.escape_control_characters, error.notes),
        ]
    )


def format_missing_module(error: ModuleNotFoundError) -> str:
    """Format a failed import as one line that says how to get the module."""
    if missing_packages.is_caused_by_windows(error):
        return missing_packages.NEEDS_POSIX
    manual = paths.docs_folder() / "installing.md"
    return f"{error}; install {distribution.FULL_NAME} with its dependencies (in a clone, `make install`). See {manual}"


def format_remedies(remedies: Sequence[Remedy]) -> str:
    """Format remedies for the terminal as one sentence."""
    return error_text.format_remedies(remedies, error_text.format_remedy_for_shell)
