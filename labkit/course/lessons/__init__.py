"""The content of the lessons. Each module sets `LESSON`, and is named after its notebook without the number.

`lesson.more()` normally shows sections of the experiment's report.md. If two lessons share an experiment, the second
lesson takes its sections from a Markdown file in this package instead.
"""
