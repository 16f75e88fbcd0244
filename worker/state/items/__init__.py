"""Captures and restores the objects that a script declares in ``reknit.State``."""
