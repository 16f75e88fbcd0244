"""Records the imports of a script, and repeats them in a standby process.

See docs/design/restart-mode.md.
"""
