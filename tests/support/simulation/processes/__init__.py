"""Twins of what a cluster runs: broker, membership service, agent and worker. Use `clock`, `chance` and `network`."""
