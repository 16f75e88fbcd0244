"""How the ranks divide a snapshot among themselves, replicate it, and select one at a restart.

``worker.state.snapshots`` defines the terms and the format. Start with ``replicated.py``.
"""
