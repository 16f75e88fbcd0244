"""Checks of the state that both modes apply."""
