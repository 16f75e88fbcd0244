"""Checks that a restore loaded everything, and that the repeated steps give the same results."""
