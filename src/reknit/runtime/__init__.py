"""Errors, logging, telemetry, the wire codec and small operating-system helpers that every other package uses."""
