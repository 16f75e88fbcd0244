"""The agent: one process per node that starts, monitors and stops the node's workers.

`app.py` runs the event loop, and `decision/` holds the pure reducer. The process tree is:

    agent ── orphan guard (cleans up if the agent dies) ── forkserver (torch imported) ── workers
                                                        └─ preloading_forkserver (script's imports) ── workers
"""
