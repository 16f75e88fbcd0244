"""Saves and resumes the ``Trainer`` of Lightning with ``reknit.State``.

See docs/design/lightning.md.
"""
