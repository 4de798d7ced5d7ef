"""The content of the lessons. Each module sets `LESSON`, and is named after its notebook without the number.

`lesson.more()` normally shows sections of the experiment's report.md. When a second lesson uses the same experiment, it
has its own sections in a Markdown file here.
"""
