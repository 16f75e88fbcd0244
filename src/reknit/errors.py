"""The exceptions that reknit's Python API raises."""

from ._utils.errors import (
    CheckpointError,
    ControlPlaneUnreachable,
    NotFinite,
    RefusedByJob,
    ReknitError,
    ShardsFailed,
    StateError,
    UnsupportedInRingMode,
    UsageError,
)

__all__ = [
    "CheckpointError",
    "ControlPlaneUnreachable",
    "NotFinite",
    "RefusedByJob",
    "ReknitError",
    "ShardsFailed",
    "StateError",
    "UnsupportedInRingMode",
    "UsageError",
]
