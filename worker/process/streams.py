"""Selects the stream on which reknit records its events.

Importing this module does not import torch.
"""

from __future__ import annotations

import sys
from typing import Any


def current_stream(device: Any) -> Any:
    """Return the current stream of an accelerator.

    Deleting an event of a generic ``torch.Stream`` creates a CUDA context on the current device,
    which is GPU 0 unless the script has selected one. The events of ``torch.cuda`` do not have that
    effect.
    """
    torch = sys.modules["torch"]
    module = torch.cuda if device.type == "cuda" else torch.accelerator
    return module.current_stream(device)
