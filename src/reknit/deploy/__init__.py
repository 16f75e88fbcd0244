"""Starts, finds and supervises the control plane, which is either embedded or external."""
