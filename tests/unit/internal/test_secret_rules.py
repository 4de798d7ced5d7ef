"""Each syntax of a secret masks its own example, in which the secrets are between « and »."""

import re

import pytest
from nbformat.v4 import new_notebook

from labkit._internal import secret_masking
from labkit._internal.secret_masking import labels, notebook_text, rules, table_layouts
from labkit._internal.secret_masking.matching import RuleSet
from labkit.labs.hand_in.masking import MASK, SecretMasker


def mask_notebook_text(text):
    return SecretMasker(new_notebook()).mask_text(text)


MASKERS = {
    rules.COMMAND_RULES: secret_masking.mask_secrets,
    rules.COMMAND_URL_RULES: secret_masking.mask_secrets,
    rules.SQL_RULES: secret_masking.redact_passwords,
    rules.BARE_TOKEN_RULES: secret_masking.mask_tokens,
    rules.HTTP_RULES: secret_masking.mask_tokens,
    rules.CONNECTION_URL_RULES: secret_masking.mask_connection_url,
}
RULE_SETS = [value for value in vars(rules).values() if isinstance(value, RuleSet)]
RULES = [
    *((rule, MASKERS[rule_set]) for rule_set in RULE_SETS for rule in rule_set.rules),
    (rules.QUOTED_FIELD_RULE, secret_masking.mask_tokens),
    *((rule, mask_notebook_text) for rule in rules.NOTEBOOK_RULES),
]
SEPARATORS = [separator for separators in labels.SEPARATORS.values() for separator in separators]


def read_example(syntax, mask):
    """Return the example's text, and the same text with its secrets masked."""
    assert "«" in syntax.example
    return re.sub("[«»]", "", syntax.example), re.sub("«[^»]*»", mask, syntax.example)


@pytest.mark.parametrize(("rule", "masker"), RULES, ids=[f"{masker.__name__}: {rule.name}" for rule, masker in RULES])
def test_a_rule_masks_its_example_alone_and_in_its_masker(rule, masker):
    text, expected = read_example(rule, "***")
    assert RuleSet(rule).mask(text, "***") == expected
    assert masker(text).replace(MASK, "***") == expected


@pytest.mark.parametrize(
    "syntax", [*SEPARATORS, *notebook_text.STRUCTURES, *table_layouts.LAYOUTS], ids=lambda syntax: syntax.name
)
def test_the_example_of_a_notebook_syntax_is_masked(syntax):
    text, expected = read_example(syntax, MASK)
    assert mask_notebook_text(text) == expected


@pytest.mark.parametrize("separator", SEPARATORS, ids=lambda separator: separator.name)
def test_the_example_of_a_separator_uses_it(separator):
    text, _ = read_example(separator, MASK)
    label = next(labels.find_secret_labels(text))
    assert re.compile(separator.pattern).match(text, label.start + len(label.name))[0] == label.separator
