"""Saves and restores the position of ``state.loop()`` calls."""
