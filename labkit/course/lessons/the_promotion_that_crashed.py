"""Lesson 13: the reason for a crash is in the server's log."""

from labkit._internal.number_formatting import format_quantity
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question
from labkit.experiments.promotion_crash import findings
from labkit.results.schema import PromotionAttemptBlock
from labkit.results.store import Run

_FILE = "standby.signal"
_PROMOTES, _REFUSES, _CRASHES = "it promotes", "it refuses", "the server crashes"
_SOURCES = {(True, False): "the client's message", (False, True): "the server's log", (True, True): "both"}
_NEITHER, _YES, _NO = "neither", "yes", "no"


def _list_crashed_promotions(run: Run) -> list[PromotionAttemptBlock]:
    return [block for block in findings.list_promotion_attempts(run) if block.crashed]


def _answer_promotion_outcome(run: Run) -> MeasuredAnswer:
    tried = _list_crashed_promotions(run) or findings.list_promotion_attempts(run)
    if not tried:
        return MeasuredAnswer(None, "None of the requested `causes` can be set up on this machine by this user.")
    block = tried[0]
    setup_text = f"Here {findings.CAUSE_DESCRIPTIONS[block.cause]}."
    if block.crashed:
        return MeasuredAnswer(
            _CRASHES, f"{setup_text} A promotion ends by deleting that file, and stops the server if it cannot."
        )
    return MeasuredAnswer(_PROMOTES if block.promoted else _REFUSES, f"{setup_text} The server kept running.")


def _answer_which_message_names_file(run: Run) -> MeasuredAnswer:
    if not (crashes := _list_crashed_promotions(run)):
        return MeasuredAnswer(None, "Nothing crashed in this run.")
    block = crashes[0]
    line = next((line.split("  ")[-1] for line in block.log if _FILE in line), "")
    quote = f"The log says: `{line}`. " if line else ""
    return MeasuredAnswer(
        _SOURCES.get((_FILE in block.client, bool(line)), _NEITHER),
        f"{quote}The client is only told that some other process has died.",
    )


def _answer_whether_preflight_warns(run: Run) -> MeasuredAnswer:
    if not (crashes := _list_crashed_promotions(run)):
        return MeasuredAnswer(None, "Nothing crashed in this run.")
    warned = sum(bool(block.preflight) for block in crashes)
    return MeasuredAnswer(
        _YES if warned == len(crashes) else _NO,
        f"The preflight check predicted {warned} of "
        f"{format_quantity(len(crashes), 'crash', 'crashes')}. It looks for the "
        "file and tries to replace it, which needs the same permission as deleting it.",
    )


LESSON = Lesson(
    experiment="promotion-crash",
    main_parameters={
        "causes": "what is done to standby.signal",
        "provider": 'servers on this machine; "docker": in containers',
    },
    questions=(
        Question(
            "Somebody has tampered with standby.signal on a running replica. What does pg_promote() do?",
            _answer_promotion_outcome,
            choices=(_PROMOTES, _REFUSES, _CRASHES),
        ),
        Question(
            "If it fails, which message names the file?",
            _answer_which_message_names_file,
            choices=(*_SOURCES.values(), _NEITHER),
        ),
        Question(
            "Can the problem be detected before the promotion?", _answer_whether_preflight_warns, choices=(_YES, _NO)
        ),
    ),
    quick_s=10,
)
