"""Saves and resumes a ``Trainer`` of transformers with ``State``. See docs/design/integrations.md.

The interface is `attach` and `train_attached` in `training`, which also shows the order of a
training. `items` has what is saved, and `checkpoint_files` protects the Trainer's checkpoints.
In ring mode, both pass the training to `ring_training`, which uses the other `ring_*` modules.

These modules must not import recent names from transformers. With an old release, ``attach`` has to
reach its version check under reknit, and has to do nothing under torchrun.
"""
