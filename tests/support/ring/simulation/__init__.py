"""Runs the real ring protocol in an order that a seed determines. Start with `run`."""
