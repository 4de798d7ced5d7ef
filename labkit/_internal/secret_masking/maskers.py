"""One masking function for each kind of text. Each selects its lists from `rules`."""

import re
from collections.abc import Collection

from labkit._internal.secret_masking import rules
from labkit._internal.secret_masking.known_secrets import mask_known_secrets
from labkit._internal.secret_masking.step_names import is_step_name
from labkit._internal.secret_masking.vocabulary import SECRET_HTTP_FIELD

_CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def mask_secrets(text: str) -> str:
    """Replace likely secrets in a shell command or its output with ***, and escape terminal control characters."""
    text = rules.COMMAND_URL_RULES.mask(text, "***")
    text = rules.COMMAND_RULES.mask(text, "***")
    return _CONTROL_CHARACTER.sub(lambda match: repr(match[0])[1:-1], text)


def redact_passwords(text: str, known: Collection[str] = ()) -> str:
    """Replace JWTs, the `known` secrets, and the passwords in SQL, connection strings and URLs with asterisks."""
    # Apply the rules first, because a known secret may be the word "password".
    text = rules.SQL_RULES.mask(text, "********")
    if known:
        text = mask_known_secrets(text, known, "********")
    return rules.BARE_TOKEN_RULES.mask(text, "********")


def mask_connection_url(url: str) -> str:
    """Replace the passwords in a libpq connection URL with ***."""
    return rules.CONNECTION_URL_RULES.mask(url, "***")


def mask_tokens(text: str, is_label: bool = False) -> str:
    """Replace JWTs, and the values of fields with a secret's name, in text that quotes an HTTP message.

    With `is_label`, keep the values that describe a test's step, as in "Reset password: step1".
    """
    text = _mask_quoted_fields(text, is_label)
    text = rules.BARE_TOKEN_RULES.mask(text, "***")
    return rules.HTTP_RULES.mask(text, "***", keep=is_step_name if is_label else None)


def _mask_quoted_fields(text: str, is_label: bool) -> str:
    """Mask the JSON fields that have a secret's name, also in a document that is the value of another field."""

    def mask_field(field: re.Match[str]) -> str:
        if not SECRET_HTTP_FIELD.search(field["name"]):
            return field["label"] + _mask_quoted_fields(field["secret"], is_label)
        if is_label and is_step_name(text, *field.span("secret")):
            return field[0]
        return field["label"] + "***"

    return rules.QUOTED_FIELD_RULE.regex.sub(mask_field, text)
