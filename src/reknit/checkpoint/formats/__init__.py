"""Converts training state to the safetensors, torch, Hugging Face and DCP formats."""
