"""Resumes a ``Trainer`` in restart mode. `training` shows the order of a training."""
