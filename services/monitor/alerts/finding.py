"""What a rule finds: something that is true now. When it is raised and cleared is the alert book's business."""

from __future__ import annotations

import dataclasses
from typing import Literal

Severity = Literal["info", "warning", "critical"]
Remedy = Literal["", "replace", "drain", "scale"]


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """One thing that is true now."""

    alert: str  # stable name of the alert
    subject: str  # what it is about: a worker, a node, or the job's name
    severity: Severity  # how grave it is
    reason: str  # what was seen, in words with figures
    suggestion: str = ""  # the next thing to do, or empty
    hold: float = 0.0  # seconds it must be true without a break before it is raised
    release: float = 0.0  # seconds it must be false without a break before it is cleared
    remedy: Remedy = ""  # the suggestion, where the cluster can do it, as an alert has it
    target: str = ""  # whom the remedy is for
    details: str = ""  # Further lines, such as a Python stack.
