"""Keys of a cluster: who issues them, what they hold, what each role may do at the broker (docs/security.md)."""
