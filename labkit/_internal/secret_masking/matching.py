"""What a masking rule is, and how a list of rules is applied to a text."""

import re
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from functools import cached_property
from typing import NamedTuple


class Secret(NamedTuple):
    """The position of a secret in a text, and the name by which a hand-in reports it."""

    start: int
    end: int
    name: str
    needs_quotes: bool = False  # a number in Python code, whose mask must become a string


@dataclass(frozen=True)
class Rule:
    """One syntax that holds a secret."""

    name: str
    example: str
    """A text with the secret between « and ». A test checks that the rule masks exactly that part."""
    pattern: str
    """A regular expression whose group `secret` is masked. Refer to other groups by name, not by number."""
    _: KW_ONLY
    ignore_case: bool = True
    keyword: str = ""
    """Lowercase text that every match contains. It lets a `RuleSet` skip most texts without a regular expression."""
    reported_as: str = "password"
    """In a notebook: the secret's name in the list of what was masked."""
    parts: str = ""
    """In a notebook: a pattern for the parts of the secret that are also masked where they appear alone."""

    @cached_property
    def regex(self) -> re.Pattern[str]:
        return re.compile(self.pattern, re.IGNORECASE if self.ignore_case else 0)


class RuleSet:
    """Rules that are applied in one pass over a text. If two match at the same position, the first rule wins."""

    def __init__(self, *rules: Rule) -> None:
        self.rules = rules
        self._keywords = {rule.keyword for rule in rules}
        self._secret_groups = [f"secret_{number}" for number in range(len(rules))]

    def mask(self, text: str, placeholder: str, keep: Callable[[str, int, int], bool] | None = None) -> str:
        """Replace each secret with `placeholder`, unless `keep(text, start, end)` is true for its position."""
        lowercase_text = text.lower()
        if not any(keyword in lowercase_text for keyword in self._keywords):
            return text

        def mask_match(match: re.Match[str]) -> str:
            start, end = next(match.span(group) for group in self._secret_groups if match[group] is not None)
            if keep and keep(text, start, end):
                return match[0]
            return text[match.start() : start] + placeholder + text[end : match.end()]

        return self._regex.sub(mask_match, text)

    @cached_property
    def _regex(self) -> re.Pattern[str]:
        """Join the rules' patterns. Group names must be unique, so each gets its rule's number, as in `secret_0`."""
        alternatives = []
        for number, rule in enumerate(self.rules):
            pattern = re.sub(r"\(\?P[<=]\w+", rf"\g<0>_{number}", rule.pattern)
            alternatives.append(f"(?i:{pattern})" if rule.ignore_case else f"(?:{pattern})")
        return re.compile("|".join(alternatives))
