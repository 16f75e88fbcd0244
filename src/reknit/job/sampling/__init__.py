"""Pure functions that determine the samples of each micro-batch, and which worker computes it."""
