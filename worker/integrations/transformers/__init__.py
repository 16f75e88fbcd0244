"""The implementation of `reknit.transformers`, the Hugging Face Trainer for ring mode.

Import it through that module.
"""
