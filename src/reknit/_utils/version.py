"""The version of this code, which all nodes and services of a run must share."""

from __future__ import annotations

# The installed metadata may describe other code, such as an earlier state of an editable install.
# A test compares this value with pyproject.toml.
VERSION = "0.8.0.dev0"
MISMATCH_HINT = "use one version for all nodes and services; stop a job before you upgrade it"


def describe_mismatch(first: str, first_version: str, second: str, second_version: str) -> str:
    """Describe two parts of a job that have different versions."""
    return f"{first} uses {_name(first_version)}, but {second} uses {_name(second_version)}"


def _name(version: str) -> str:
    return f"reknit {version or '0.6.0 or earlier'}"  # Those releases report no version.
