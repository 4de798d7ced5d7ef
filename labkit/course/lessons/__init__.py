"""The content of the lessons. Each module sets `LESSON`, and is named after its notebook without the number.

A lesson that is not its experiment's main lesson also has a Markdown file here, the source of `lesson.more()`.
"""
