"""Exceptions appear under the names with which a script can import them."""

from __future__ import annotations

import pickle
import traceback

import pytest

from reknit._utils import errors

KINDS = [
    kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, Exception)
]


@pytest.mark.parametrize("kind", KINDS)
def test_traceback_shows_the_public_name(kind: type[errors.ReknitError]) -> None:
    lines = traceback.format_exception(kind("failed"))
    assert lines[0] == f"reknit.errors.{kind.__name__}: failed\n"


@pytest.mark.parametrize("kind", KINDS)
def test_error_survives_pickling(kind: type[errors.ReknitError]) -> None:
    """This fails for a class that `reknit.errors` does not export."""
    error = kind("failed", hint="retry")
    copy = pickle.loads(pickle.dumps(error))
    assert type(copy) is kind
    assert (copy.args, copy.hint, copy.__notes__) == (error.args, error.hint, error.__notes__)
