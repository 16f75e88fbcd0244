"""Typed events, heartbeats and questions over NATS, and the log that stores every event."""
