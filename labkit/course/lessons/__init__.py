"""The content of the lessons: one module per notebook, named like it without the number, that sets `LESSON`.

A Markdown file of the same name replaces the experiment's report.md as the source of `lesson.more()`.
"""
