"""The version of this code, which all nodes and services of a run must share."""

from __future__ import annotations

from .errors import UsageError

# The installed metadata may describe other code, such as an earlier state of an editable install.
# A test compares this value with pyproject.toml.
VERSION = "0.8.0"


def mismatch_error(first: str, first_version: str, second: str, second_version: str) -> UsageError:
    """Return the error for two parts of a job that have different versions."""
    return UsageError(
        f"{first} uses reknit {first_version or '(unknown version)'}, but {second} uses reknit "
        f"{second_version}",
        hint="use one version for all nodes and services; stop a job before you upgrade it",
    )
