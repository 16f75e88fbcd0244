"""Resume a ``Trainer`` of transformers, or a subclass such as TRL's ``SFTTrainer``, from memory.

See docs/how-to/transformers.md.
"""

import os

from reknit.worker.integrations import ring_setup
from reknit.worker.integrations.transformers.api import attach
from reknit.worker.process import current_session

__all__ = ["attach"]

if current_session.history.worker_pid == os.getpid():
    ring_setup.install()  # The script's setup precedes its call of `attach`.
