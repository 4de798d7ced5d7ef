"""The content of the lessons. Each module sets `LESSON`, and is named after its notebook without the number.

A Markdown file of the same name replaces the experiment's report.md as the source of `lesson.more()`.
"""
