"""The supervisor of a node: starts the workers, watches them, ends them; one process a node.

`app.py` is the only asyncio; the processes between it and the workers:

    agent ── orphan guard (sweeps when the agent dies) ── forkserver (torch imported) ── workers
                                                      └─ preloading_forkserver (its imports too) ── workers
"""
