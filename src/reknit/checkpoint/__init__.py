"""Checkpoint manifests, storage, lookup and retention.

Only the `formats` subpackage imports torch.
"""
