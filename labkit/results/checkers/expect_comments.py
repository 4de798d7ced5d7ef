"""The parser for `-- expect` comments, with which a SQL script states the result that it requires.

The forms are `-- expect rows=1` and `-- expect column NAME is not null`; see docs/own_queries.md.
"""

import re
from typing import Final

from labkit._internal.sql_tokens import NAME_PATTERN

_FORM: Final = re.compile(
    rf"""expect(?:s|ed)?:?\s+(?:
        rows\s*(?P<comparison>=|<>|<=|>=|<|>)\s*(?P<number>\d+)
        | column\s+(?P<column>{NAME_PATTERN}|"[^"]+")\s+is\s+not\s+null)""",
    re.IGNORECASE | re.VERBOSE,
)


def match_expect_comment(comment: str) -> re.Match[str] | None:
    """Parse an SQL comment, given without its leading `--`; return None if it is not an `expect` comment.

    `expect rows>=1` fills the groups `comparison` and `number`. `expect column id is not null` fills `column`.
    """
    return _FORM.fullmatch(comment.strip())
