"""Saves and resumes a ``Trainer`` of transformers with ``State``.

See docs/design/transformers.md.
"""
