"""The version of this code, which all nodes and services of a run must share."""

from __future__ import annotations

# The installed metadata may describe other code, such as an earlier state of an editable install.
# A test compares this value with pyproject.toml.
VERSION = "0.7.0.dev0"


def describe_version(version: str) -> str:
    """Name the version that a process has reported. Releases before 0.7.0 report none."""
    return f"reknit {version or '0.6.0 or earlier'}"
