"""The NATS client: typed events, heartbeats, request-reply, and the event log."""
