"""Divides the wall time of a job into training and lost time.

All functions are pure. See docs/design/report.md.
"""
