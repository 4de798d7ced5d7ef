"""Formatting of settings for PostgreSQL's configuration files."""

from collections.abc import Mapping


def escape_values(settings: Mapping[str, object]) -> dict[str, str]:
    """Escape each value for use between single quotes in a configuration file."""
    return {name: str(value).replace("\\", "\\\\").replace("'", "''") for name, value in settings.items()}


def render_settings(settings: Mapping[str, object]) -> str:
    """Return the text of a configuration file with these settings."""
    return "".join(f"{name} = '{value}'\n" for name, value in escape_values(settings).items())
