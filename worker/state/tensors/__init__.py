"""Describes, copies and checksums tensors and the shards of DTensors."""
