"""The names that mark a secret. A `…_WORD` is a part of a regular expression, from which the rules are built."""

import re

SECRET_PARAMETERS = ("basic_auth", "login_json", "register_json")
"""The labs' parameters that hold credentials. Every export masks all text in their values, in any notebook.

Never remove a name: `hand-in` and `collect` also read the executed notebooks of earlier releases.
"""
PARAMETER_WORD = f"(?:{'|'.join(SECRET_PARAMETERS)})"

# Add new words to SECRET_WORD. A longer _CORE_WORD would make labkit refuse a `key=` that it has accepted.
_CORE_WORD = r"pass(?:word|wd)?|pwd|secret|token|jwt|api.?key"
SECRET_WORD = rf"(?:{_CORE_WORD}|passphrase|(?:secret|private|session|access)[_-]?key)"

# Each context adds the words that mark a secret only there.
COMMAND_WORD = rf"(?:{SECRET_WORD}|key|credentials?)"
_HTTP_WORD = r"auth(?!or(?!iz))|cookie|session|credential|signature|\bkey\b"
_COLUMN_WORD = rf"(?:(?!(?<=[a-z])pass(?![wp])){SECRET_WORD}|(?<![a-z])pw)(?:_?(?:hash|digest))?\b"  # pw_hash
NOTEBOOK_WORD = rf"(?:{_COLUMN_WORD}|authorization|cookie|session_?id|secret key|пароль|токен)"
PASSWORD_KEYWORDS = ("password", "пароль")
"""The words after which a quoted value is a secret even without `=` or `:`."""
KEY_SUFFIXES = ("key", "credential", "credentials")
"""The ends of names that mark a secret in a notebook only as part of a command."""

SECRET_KEY_FIELD = re.compile(rf"(?i)(?:{_CORE_WORD})$")
"""Finds a JSON field that must not be stored as a row's key. "key" and "token_id" are ordinary fields."""
SECRET_VARIABLE = re.compile(rf"(?i)(?!^PWD$){SECRET_WORD}")
"""Finds the name of an environment variable that may hold a secret."""
SECRET_COLUMN = re.compile(rf"(?i){_COLUMN_WORD}")
"""Finds the name of a column that may hold a secret, also within a statement. "bypass" is an ordinary column."""
SECRET_HTTP_FIELD = re.compile(rf"(?i)(?!passport|passenger){SECRET_WORD}|{_HTTP_WORD}")
"""Finds the name of a header, JSON field or query parameter that may hold a secret."""
SECRET_CONNECTION_OPTION = re.compile(r"passw|secret|scram_\w+_key")
"""Finds a secret option of libpq or pg_hba.conf, such as "ldapbindpasswd". "passfile" is an ordinary option."""

_SECRET_NAME = re.compile(rf"(?i)[\w./-]{{,80}}(?:{NOTEBOOK_WORD}|(?<!by)(?<!com|sur|low)pass)")
_UNAMBIGUOUS_NAME = re.compile(
    r"(?i)(?:passw(?:or)?d(?:\d|_?confirm\w*|_?repeat)?"  # password2, password_confirmation
    r"|passphrase|pwd?|пароль|secret|.key|hash"
    r"|(?:db|pg|user|admin|repl).?pass|(?-i:_PASS|_TOKEN))$"  # db_pass, API_TOKEN
)
_MEASUREMENT_NAME = re.compile(r"(?i)(?:get|post|refresh|reset|change|check|verify|update|first|second|n)[_-]|.*/")
_ORDINARY_FIELD = re.compile(r"(?i)pass(?:ed|es|ing)|bypass|tokeniz|_(?:type|field|encryption|attrs|method|file)$")


def is_secret_name(name: str) -> bool:
    """Return whether a name in a notebook ends in a word for a secret, as "DB_PASSWORD" and "get-token" do."""
    return bool(_SECRET_NAME.fullmatch(name))


def is_unambiguous_name(name: str) -> bool:
    """Return whether a name can only label a secret. "pass" and "token" also label results and requests."""
    return bool(_UNAMBIGUOUS_NAME.search(name)) and not is_measurement_name(name)


def is_measurement_name(name: str) -> bool:
    """Return whether a name is that of a request or a count, such as "reset-password", "/user/token" or "n_pass"."""
    return bool(_MEASUREMENT_NAME.match(name))


def is_secret_json_field(name: str) -> bool:
    """Return whether a JSON field in a notebook may hold a secret: "signature" may, but "token_type" does not."""
    return bool(SECRET_HTTP_FIELD.search(name)) and not _ORDINARY_FIELD.search(name)


def is_session_id_name(name: str) -> bool:
    return bool(re.search("(?i)session_?id$", name))
