"""The syntaxes that hold a secret, in one list for each kind of text.

To mask another syntax, add a `Rule(name, example, pattern)` to the list for the text in which it occurs. The example
has the secret between « and », and the pattern has it in the group `secret`. The tests run every example.

A syntax can be in several lists with different patterns, because the text decides where a value ends, and how much
harm a needless mask does.
"""

from labkit._internal.secret_masking.matching import Rule, RuleSet
from labkit._internal.secret_masking.vocabulary import COMMAND_WORD, NOTEBOOK_WORD, PARAMETER_WORD, SECRET_WORD

# -- shell commands and their output, and the parameters in `labkit.collect`: `mask_secrets` -------------------------

# A shell variable or command substitution is not a secret, and must stay visible. Masked JSON keeps its quotes.
_SHELL_VALUE = r"""(?!"?[$`]|"\*\*\*")(?P<secret>(?:"[^"]*"|'[^']*'|[^\s"'&;])+)"""

COMMAND_RULES = RuleSet(
    Rule("assignment", "PGPASSWORD=«hunter2» psql", rf"{COMMAND_WORD}={_SHELL_VALUE}"),
    Rule("JSON field", '{ "token": «"hunter2"» }', rf'{COMMAND_WORD}"\s*:\s*{_SHELL_VALUE}'),
    Rule("option", "tool --api-key «hunter2»", rf"(?<!\S)--?[\w-]{{0,40}}{COMMAND_WORD}\s+(?!-){_SHELL_VALUE}"),
    Rule("sshpass", "sshpass -p «hunter2» ssh db", rf"\bsshpass\s+-p\s*{_SHELL_VALUE}"),
    Rule(
        "ipmitool",
        "ipmitool -p 623 -P «hunter2» power off",
        rf"\bipmitool\s[^;&|]{{0,200}}?(?<=\s)(?-i:-P)\s*{_SHELL_VALUE}",
    ),
    Rule(
        "fence agent",
        "fence_ipmilan -a db -p «hunter2»",
        rf"\bfence_\w+\s[^;&|]{{0,200}}?(?<=\s)(?-i:-p)\s*{_SHELL_VALUE}",
    ),
    Rule("Authorization header", "Authorization: Bearer «hunter2»", rf"\b(?:bearer|basic)\s+{_SHELL_VALUE}"),
    Rule("custom header", "X-Api-Key: «hunter2»", rf"-{COMMAND_WORD}:\s+{_SHELL_VALUE}"),
    Rule(
        "curl's user",
        "curl -u ann:«hunter2» localhost",
        rf"""(?<!\S)(?:-u\s*|--user[= ]\s*)['"]?[^\s:]{{1,100}}:{_SHELL_VALUE}""",
    ),
)
# Applied before COMMAND_RULES, which could match inside a URL's password and leave the rest of it visible.
COMMAND_URL_RULES = RuleSet(Rule("URL", "psql postgresql://ann:«p@ss»@db/app", r"://[^\s:/@]*:(?P<secret>\S*)@"))

# -- SQL, connection strings and server logs: `redact_passwords` -----------------------------------------------------

SQL_RULES = RuleSet(
    Rule(
        "connection string, which may itself be inside an SQL literal",
        "host=db password=«''two words''» port=5432",
        r"password\s*=\s*(?P<secret>'.*?(?:'(?=\s+\w+=)|(?m:$))|(?:\\.|\S)+)",
        keyword="password",
    ),
    Rule(
        "escape string",
        r"ALTER ROLE ann PASSWORD E«'it\'s'» LOGIN",
        r"password\s+E(?P<secret>'(?:''|\\.|[^'])*+')",
        keyword="password",
    ),
    Rule(
        "string constant",
        "ALTER ROLE ann PASSWORD «'it''s'» LOGIN",
        r"password\s*(?:U&)?(?<!\w)(?P<secret>'(?:''|[^'])*+')",
        keyword="password",
    ),
    Rule(
        "dollar-quoted string",
        "ALTER ROLE ann PASSWORD «$a$hunter2$a$» LOGIN",
        r"password\s*(?:U&)?(?P<secret>\$(?P<tag>\w*)\$(?s:.*?)\$(?P=tag)\$)",
        keyword="password",
    ),
    Rule(
        "unterminated or double-quoted string, in a statement that failed",
        'ALTER ROLE ann PASSWORD «"hunter2"» LOGIN',
        r"""password\s+(?P<secret>'.*|"[^"\n]*")""",
        keyword="password",
    ),
    Rule("URL", "postgresql://ann:«hunter2»@db/app", r"://[^:/@\s]*:(?P<secret>[^@\s]+)(?=@)", keyword="://"),
)

# -- tokens that are recognizable without a label: `redact_passwords` and `mask_tokens` ------------------------------

BARE_TOKEN_RULES = RuleSet(
    Rule("JWT", "got «eyJhbGciOiJI.e30.x»", r"\b(?P<secret>eyJ[\w-]{8,}[\w.-]*)", ignore_case=False, keyword="eyj"),
)

# -- quoted HTTP messages, and the labels of imported requests: `mask_tokens` ----------------------------------------

_HTTP_VALUE = r"""(?P<secret>[^\s"'&;<]+)"""
_HAS_DIGIT_OR_IS_LONG = r"(?=\S{0,40}\d|\S{20})"  # unlike the next word of a sentence

HTTP_RULES = RuleSet(
    Rule("query or form", "/get?token=«hunter2»&id=1", rf"(?:(?<!by){SECRET_WORD}|session_?id)={_HTTP_VALUE}"),
    Rule("bearer token", "Bearer «hunter2»", rf"bearer\s+{_HAS_DIGIT_OR_IS_LONG}{_HTTP_VALUE}"),
    Rule("header", "X-Auth-Token: «hunter2»", rf"{SECRET_WORD}:\s+{_HAS_DIGIT_OR_IS_LONG}{_HTTP_VALUE}"),
    Rule("XML element", "<token>«hunter2»</token>", rf"<\w{{0,40}}{SECRET_WORD}>{_HTTP_VALUE}"),
    Rule("cookie", "Set-Cookie: sid=«hunter2»; Path=/", rf"cookie:\s*[\w.-]+={_HTTP_VALUE}"),
)
# Matches any field; `mask_tokens` checks the name. The quotes may be escaped, and a truncated text lacks the last one.
QUOTED_FIELD_RULE = Rule(
    "quoted field",
    '{"sessionId": "«hunter2»"}',
    r"""(?P<label>(?P<quote>\\?["'])(?P<name>[\w-]{1,60})(?P=quote)\s*:\s*(?P=quote))"""
    r"(?P<secret>(?:(?!(?P=quote))(?:\\.|.))*)",
)

# -- a single percent-encoded URL: `mask_connection_url` -------------------------------------------------------------

CONNECTION_URL_RULES = RuleSet(
    Rule("login", "postgresql://ann:«hunter2»@db/app", r"(?<=://)[^:@/]*:(?P<secret>[^@/]*)@"),
    Rule("query", "postgresql://db?sslpassword=«hunter2»", r"(?<=password=)(?P<secret>[^&]*)", ignore_case=False),
)

# -- a notebook's code, text and outputs, in `labkit hand-in`: `find_secrets` ----------------------------------------

_UNTIL_SPACE_OR_QUOTE = r"""(?P<secret>[^\s"'`]+)"""
_STRING_LITERAL = r"""(?P<quote>["'])(?P<secret>.+?)(?P=quote)"""
_COOKIE = r"""[\w.-]+=[^\s"'`;]+"""

# Each rule is applied on its own, so matches may overlap. `NAME = VALUE` needs no rule, only a word in the vocabulary.
NOTEBOOK_RULES = (
    Rule(
        "URL",
        "postgresql://ann:«p@ss»@db/app, but not the port in http://db:80/@ann",
        r"""://[^\s:/@]*+:(?!\d+[/"',])(?P<secret>(?:(?!://)[^\s"`])+)@""",
        reported_as="URL password",
    ),
    Rule(
        "JWT",
        "The response is «eyJhbGciOiJI.e30.x».",
        r"\b(?P<secret>eyJ[\w-]{8,}(?:\.[\w-]+)*)",
        ignore_case=False,
        reported_as="JWT",
    ),
    Rule(
        "bearer token",
        "Bearer «hunter2» but not the count in: bearer 7002 requests/s",
        rf"""\bbearer\s+(?!\d{{1,5}}[ .,]|\d{{1,4}}\b){_HAS_DIGIT_OR_IS_LONG}(?P<secret>[^\s"'`&;<]+)""",
        reported_as="bearer token",
    ),
    Rule(
        "Cookie header",
        "Cookie: «theme=dark; sid=hunter2»",
        rf"cookie: *(?P<secret>{_COOKIE}(?:; ?{_COOKIE})*)",
        reported_as="cookie",
        parts=r"(?<==)[^;]+",  # each cookie's value
    ),
    Rule(
        "Basic credentials in any header",
        "curl -H 'X-Login: Basic «YW5uOng=»'",
        r""": Basic (?P<secret>[^\s"']+)["']""",
        ignore_case=False,
        reported_as="credentials",
    ),
    Rule(
        "PEM file",
        "PRIVATE KEY-----\n«MIIEvQ\nIBADAN»\n-----END",
        r"PRIVATE KEY-----\s*+(?P<secret>[\w+/=\s\\]+)(?<!\s)",
        ignore_case=False,
        reported_as="private key",
    ),
    Rule(
        "user and password for requests or httpx",
        'get(url, auth=("ann", "«hunter2»"))',
        rf"(?:auth ?= ?|Auth)\([^,()\n]+, *{_STRING_LITERAL}",
        ignore_case=False,
    ),
    Rule("argument list", 'run(["tool", "--password", "«hunter2»"])', rf"""["']--password["'], *{_STRING_LITERAL}"""),
    Rule(
        "triple-quoted string",
        "secret = '''\n«two\nlines»'''",
        rf"""(?s:{NOTEBOOK_WORD}["']? ?[=:] ?[rbf]?(?P<quote>"{{3}}|'{{3}})\s*+(?P<secret>.+?)(?P=quote))""",
    ),
    Rule(
        "line of .pgpass",
        "db:5432:*:ann:«hunter2»",
        r"""(?m:^|["'])[a-z\d*][\w.-]*:(?:\d{4,5}|\*):[\w*-]+:[a-z*][\w-]*:(?P<secret>[^\s"'\\]+)""",
        ignore_case=False,
    ),
    Rule(
        "curl's user",
        "curl -u ann:«hunter2» localhost, but not docker run -u 1000:1000",
        rf"""(?<!\S)(?:-u *|--user[= ])["']?(?!\d+:)[\w.@$-]+:{_UNTIL_SPACE_OR_QUOTE}""",
        ignore_case=False,
    ),
    Rule(
        "password option of sshpass, a fence agent or ipmitool",
        "sshpass -p «hunter2» ssh db ipmitool -P «hunter3»",
        r"\b(?:(?:sshpass|fence_\w+ .{,200}?) ?-p|ipmitool .{,200}?-P)(?<= -.)"
        rf""" *["']?{_UNTIL_SPACE_OR_QUOTE}""",
        ignore_case=False,
    ),
    Rule(
        "user and password of a secret parameter, in a command, YAML or Markdown",
        "papermill lab.ipynb out.ipynb -p basic_auth ann:«hunter2»",
        rf"""\b{PARAMETER_WORD}[ :=|*`"'\\]{{1,40}}+(?:f["'])?[\w.@+{{}}-]{{1,100}}:{_UNTIL_SPACE_OR_QUOTE}""",
    ),
)
