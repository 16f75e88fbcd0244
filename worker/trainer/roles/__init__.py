"""Which worker is a Trainer's main process, and what its script sees of that role."""
