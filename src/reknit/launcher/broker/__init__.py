"""The embedded NATS server: one process over one store directory."""
