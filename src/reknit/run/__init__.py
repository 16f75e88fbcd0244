"""A run's identity and life: begun, interrupted, going on, ended. Pure."""
