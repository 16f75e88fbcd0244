"""`reknit.keras.fit(model, x, y, …)`: Keras's own `model.fit`, in a ring. See docs/keras.md."""

from __future__ import annotations

from reknit.worker.frameworks.keras.fit import fit
from reknit.worker.frameworks.keras.lead_files import is_lead

__all__ = ["fit", "is_lead"]
