"""Saves and resumes a ``Trainer`` of transformers with ``State``. See docs/design/integrations.md.

The interface is `attach` and `train_attached` in `api`. They pass a training to the package of its
mode, `restart` or `ring`, which do not import each other. Both use the remaining modules: `items`
has what is saved, and `checkpoint_files` protects the Trainer's checkpoints.

These modules must not import recent names from transformers. With an old release, ``attach`` has to
reach its version check under reknit, and has to do nothing under torchrun.
"""
