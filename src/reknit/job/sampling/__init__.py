"""Pure functions that determine the samples of each micro-batch and assign micro-batches to workers."""
