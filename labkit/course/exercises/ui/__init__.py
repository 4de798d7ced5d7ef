"""Exercises as a student meets them, in a terminal or in a lesson: their order, their checks, and the progress."""
