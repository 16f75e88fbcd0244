"""The supervisor of a node: starts the workers, watches them, ends them; one process a node.

`app.py` runs the event loop, and `decision/` holds the pure reducer. These processes lie between agent and workers:

    agent ── orphan guard (sweeps when the agent dies) ── forkserver (torch imported) ── workers
                                                      └─ preloading_forkserver (its imports too) ── workers
"""
