"""Saves and restores the objects of Accelerate, DeepSpeed and torchdata."""
