"""Saves and resumes a ``Trainer`` of transformers with ``State``.

These modules must not import recent names from transformers. With an old release, ``attach`` has to
reach its version check under reknit, and has to do nothing under torchrun.

See docs/design/transformers.md.
"""
