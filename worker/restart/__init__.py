"""Restart mode: each rank is a process that runs the unmodified script with torch's own process groups.

The agent (``worker/agent/ranks.py``) forks the processes and talks to them through a channel. See
docs/design/restart-mode.md.
"""
