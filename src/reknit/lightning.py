"""Resumes a Lightning ``Trainer`` at the exact batch.

Call ``reknit.lightning.attach(trainer)`` before ``fit``.

See docs/how-to/lightning.md.
"""

from __future__ import annotations

from reknit.worker.integrations.lightning.fit import attach

__all__ = ["attach"]
