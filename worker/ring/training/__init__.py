"""The public API of ring mode and the training step loop that implements it.

``step_loop`` implements a complete training step and is the best place to start reading.
``loop_builder`` creates the components that the loop uses. ``ring_api`` and ``step_api`` define the
API for training scripts, and ``process_main`` is the entry point of the worker process.
"""
