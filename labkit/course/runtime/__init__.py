"""The code behind `labkit.lesson()`, shared by all lessons.

It reads a notebook's parameters, collects the student's guesses, and shows the chart, the answers and the extra
sections. The content of each lesson is in `labkit.course.lessons`.
"""
