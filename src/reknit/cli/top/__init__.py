"""Implements `reknit top`, a live view of a job in the terminal.

`screen` holds the UI state and handles key presses, `drawing` renders that state, and `app` performs the I/O.
"""
