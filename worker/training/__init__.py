"""The training thread of a ring worker: the public API of ring mode and the step loop behind it.

Start with ``step_loop``, which shows a whole training step in order. ``session`` builds its collaborators. Scripts call
``ring_api``, ``step_api`` and ``lease_api``, and ``process_main`` is the entry point of the process.
"""
