"""Masks secrets whose values labkit knows, such as a cluster's password, wherever they appear."""

import html
import json
import re
from collections.abc import Iterable
from urllib.parse import quote, quote_plus

MIN_DISTINCTIVE_LENGTH = 6
_COMMON_WORD = re.compile(r".{,3}|[A-Za-z][a-z]{,14}")


def mask_request_path(path: str, secrets: Iterable[str]) -> str:
    """Mask the secrets in a path, except common words: "/***/get" would reveal that the password is "user"."""
    return mask_known_secrets(path, (secret for secret in secrets if not _COMMON_WORD.fullmatch(secret)))


def list_encoded_forms(secrets: Iterable[str]) -> set[str]:
    """Return the secrets, and their encodings for JSON, HTML, a URL and Python."""
    forms = set()
    for secret in filter(None, secrets):
        in_json = [json.dumps(secret, ensure_ascii=is_ascii)[1:-1] for is_ascii in (True, False)]
        forms |= {secret, quote(secret, safe=""), quote_plus(secret), html.escape(secret), repr(secret)[1:-1], *in_json}
        forms.add(in_json[0].replace("/", r"\/"))  # as PHP writes it
        forms.add(re.sub("[<>&+']", lambda match: f"\\u{ord(match[0]):04x}", in_json[0]))  # as .NET writes it
        forms.add(re.sub("[<>&]", lambda match: f"\\u{ord(match[0]):04x}", in_json[1]))  # as Go writes it
    return forms


def mask_known_secrets(text: str, secrets: Iterable[str], placeholder: str = "***") -> str:
    """Replace each secret with `placeholder`, also where it is encoded for JSON, HTML or a URL.

    A short secret, such as the password "x", is replaced only where it is not part of a longer word.
    """
    # A column may hold a password for each of many rows, which is too many for one regular expression.
    lowercase_text = text.lower()
    forms = {form for form in list_encoded_forms(secrets) if form.lower() in lowercase_text}
    patterns = [
        re.escape(form) if len(form) >= MIN_DISTINCTIVE_LENGTH else rf"(?<!\w){re.escape(form)}(?!\w)"
        for form in sorted(forms, key=len, reverse=True)
    ]
    return re.sub("|".join(patterns), placeholder, text, flags=re.IGNORECASE) if patterns else text
