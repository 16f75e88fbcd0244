"""The main thread of a ring worker: the public API and the training loop behind it.

``ring_api``, ``step_api`` and ``lease_api`` are what a script calls. ``training_loop`` runs the steps, and
``process_main`` is the entry point of the process.
"""
