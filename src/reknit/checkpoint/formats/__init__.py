"""Training state as state dicts, and in the files of others: safetensors, torch's, Hugging Face's folders, DCP's."""
