"""Restart mode, in which each rank runs the unmodified script with ``torch.distributed``.

The node's agent (``worker/agent/ranks.py``) forks the rank processes and communicates with them
over Unix sockets. See docs/design/restart-mode.md.
"""
