"""Distinguishes a step's name from a secret in the label of an imported request, such as "Reset password: step1"."""

import re

_STEP_WORD = re.compile(
    r"(?i)\d{,2}(?:st|nd|rd|th|fa)?"  # 1, 2nd, 2fa
    r"|(?:http)?[2-5]0\d"  # 401
    r"|\d+(?:users|vus|[rqt]ps|m?s|min)"  # 100users
    r"|(?:step|stage|phase|part|page|case|try|attempt|run|round|v|oauth|[hr]s|шаг|этап"  # step2a, expired
    r"|(?:in)?valid|expired|missing|empty|none|wrong|correct|bad|good|ok|true|false|yes|no|on|off|new|old|cold|warm"
    r"|first|second|short|long|weak|strong|access|refresh|reset|jwt)(?:\d{1,3}[a-c]?)?"
)
# form2, clientCredentials, API
_READABLE_WORD = re.compile(r"\d{,3}|(?:[^\W\d]?[a-zа-яё]{,14}(?:[A-Z][a-z]{1,12}+){,4}|[A-Z]{,7})0?\d?")
# 12345, user15, k8s, ES256
_NUMBERED_WORD = re.compile(r"\d{,5}|\d{,4}[a-z]{,5}|[^\W\d][^\W\dA-Z]{,14}\d\d?[a-z]?|[A-Z]{,5}\d{,3}[A-Z]?")
# "Change user password: ", "bypass: "
_ENDS_IN_ACTION = re.compile(
    r"(?i)(?<![a-z])(?:get|post|put|delete|fetch|request|create|issue|refresh|renew|revoke|reset|forgot|recover|restore"
    r"|change|update|check|verify|validate|confirm)[ _/-]*(?:\w+[ /-])*\w+:\s+$|(?:by|com)pass\W+$"
)
_ENDS_IN_TOKEN = re.compile(r"(?i)(?<!-)(?:token|jwt):\s+$")  # "Obtain token: ", but not the header "X-Auth-Token: "
_PATH_OR_VARIABLE = re.compile(r"/|https?://|\$?\{")
_LONG_NUMBER = re.compile(r"[\d\W]{7,}")  # 12.05.90
_WORD_SEPARATOR = re.compile(r"\$?\{|[-_/.,:=#()\[\]} ]")


def is_step_name(label: str, start: int, end: int) -> bool:
    """Return whether `label[start:end]`, which a rule takes for a secret, is the name of a test's step.

    A token is random, so readable words after "token:" or in a path are a name. A password can be any word, so
    other values are a name only if they are known words, or follow a known action.
    """
    before, value = label[max(0, start - 60) : start], label[start:end]
    if _LONG_NUMBER.fullmatch(value):
        return False
    allowed = [_STEP_WORD]
    if _PATH_OR_VARIABLE.match(value) or _ENDS_IN_TOKEN.search(before):
        allowed += [_READABLE_WORD, _NUMBERED_WORD]
    elif _ENDS_IN_ACTION.search(before):
        allowed.append(_READABLE_WORD)
    without_host = re.sub(r"^https?://[^/]*", "", value)
    return all(any(pattern.fullmatch(word) for pattern in allowed) for word in _WORD_SEPARATOR.split(without_host))
