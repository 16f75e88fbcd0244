"""Makes ``DistributedDataParallel`` add gradients in the same order after a restart as before it."""
