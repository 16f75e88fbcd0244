"""Resume a ``Trainer`` of transformers, or a subclass such as TRL's ``SFTTrainer``, from memory.

See docs/how-to/transformers.md.
"""

from reknit.worker.integrations.transformers.training import attach

__all__ = ["attach"]
