"""Converts training state to and from state dicts and the safetensors, torch, Hugging Face and DCP formats."""
