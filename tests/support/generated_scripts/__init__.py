"""Builds training scripts with `reknit.State` from independent choices, and compares their results
with torchrun's.
"""
