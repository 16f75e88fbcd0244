"""Simulated versions of the broker, the membership service, the agent and the worker."""
