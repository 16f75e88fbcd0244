"""``reknit.State``: declared state that survives a restart of all ranks. See ``docs/design/state.md``."""
