"""``reknit.State``: the declared training state of both modes, and how it is saved.

See docs/design/state.md.
"""
