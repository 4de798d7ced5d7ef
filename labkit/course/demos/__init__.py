"""Scenes: live servers in a lesson, with a few buttons and a picture of what these do."""
