"""Converts training state to and from the safetensors, torch, Hugging Face and DCP formats."""
