"""One worker's copy of the training state: how it is hashed, transferred, saved and restored.

Start with `local_state`, which keeps the `replica`, the data and the saves at the same step.
"""
