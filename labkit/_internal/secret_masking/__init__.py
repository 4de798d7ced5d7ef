"""Masks passwords and tokens in text that is about to be shown or stored.

Declarations:

- `vocabulary`: the names that mark a secret, and the notebook parameters that are secret.
- `rules`: the syntaxes that hold a secret, in one list for each kind of text. Add a rule there.

If the kind of text is known, a function of `maskers` applies its rules. `known_secrets` masks given values.

A notebook mixes all languages with measurements, which must stay visible. Start reading at `notebook_masker`.

Texts can be long, so keep the time linear in the text. Never parse masked text: a password may be any word, such as
"standby".
"""

from labkit._internal.secret_masking.known_secrets import (
    MIN_DISTINCTIVE_LENGTH,
    list_encoded_forms,
    mask_known_secrets,
    mask_request_path,
)
from labkit._internal.secret_masking.maskers import mask_connection_url, mask_secrets, mask_tokens, redact_passwords
from labkit._internal.secret_masking.vocabulary import (
    SECRET_COLUMN,
    SECRET_CONNECTION_OPTION,
    SECRET_HTTP_FIELD,
    SECRET_KEY_FIELD,
    SECRET_PARAMETERS,
    SECRET_VARIABLE,
)

__all__ = [
    "MIN_DISTINCTIVE_LENGTH",
    "SECRET_COLUMN",
    "SECRET_CONNECTION_OPTION",
    "SECRET_HTTP_FIELD",
    "SECRET_KEY_FIELD",
    "SECRET_PARAMETERS",
    "SECRET_VARIABLE",
    "list_encoded_forms",
    "mask_connection_url",
    "mask_known_secrets",
    "mask_request_path",
    "mask_secrets",
    "mask_tokens",
    "redact_passwords",
]
