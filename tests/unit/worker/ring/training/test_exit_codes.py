"""Tests for scripts that pass `sys.exit` an object other than an exit status."""

from unittest.mock import Mock

import pytest

from reknit.worker.ring.process import _explain_missing_join
from reknit.worker.ring.training.ring_api import Ring


@pytest.mark.parametrize(("code", "failed"), [(None, False), (0, False), (1, True), (["a"], True)])
def test_exit_closes_the_session(code: object, failed: bool) -> None:
    session = Mock()
    with pytest.raises(SystemExit), Ring(session):
        raise SystemExit(code)
    session.close.assert_called_once_with(failed=failed)


def test_exit_with_an_empty_message_is_not_a_missing_join() -> None:
    error = SystemExit("")
    assert _explain_missing_join(error) is error
