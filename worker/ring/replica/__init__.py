"""A ring worker's replica of the state: its tensors, their digests and the background copy."""
