"""Cleanup after a saved state cannot be read."""

from unittest import mock

import pytest

from reknit._utils.errors import StateError
from reknit.worker.state.items.items import Items
from reknit.worker.state.state_search import StateSearch


def test_source_is_closed_after_a_state_error() -> None:
    source = mock.Mock()
    type(source).parts = mock.PropertyMock(side_effect=StateError("mismatch"))
    with pytest.raises(StateError):
        StateSearch._read(mock.Mock(), Items({}), source)
    source.close.assert_called_once()
