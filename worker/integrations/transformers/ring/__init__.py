"""Trains a ``Trainer`` in ring mode. `training` shows the order, and uses the other modules."""
