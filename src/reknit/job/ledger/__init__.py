"""Verifies from the event log that each sample was used in exactly one committed step per epoch."""
