"""The agent: one process per node that starts, monitors and stops the node's workers.

`startup.py` starts the forkserver, `app.py` runs the event loop, and `decision/` holds the pure
reducer. The process tree is:

    agent ── orphan guard (cleans up if the agent dies) ── forkserver ── workers and standbys

In restart mode, the first forkserver has not imported torch, and forks further ones that have.
"""
