"""One NATS connection that survives reconnects, and what the servers themselves tell. Below the bus."""
