"""The time limit for everything that a test waits for."""

TIMEOUT = 400.0
"""Seconds after which a wait fails.

Only a failing test reaches this limit, even on a slow and busy machine.
"""
