"""Finds suspect states, and checks the steps that are repeated after a rollback.

See docs/design/rollback.md.
"""
