"""Tests for the detection of changes that a script makes while its state is being copied."""

from __future__ import annotations

import pytest
import torch

from reknit.worker.ring.replica.copy_verification import CopyVerifier
from reknit.worker.ring.replica.tracked import Tracked


@pytest.mark.parametrize("has_parameters", [True, False])
def test_changed_buffer_is_detected(*, has_parameters: bool) -> None:
    """Otherwise the copy would differ from the digests, which is reported as faulty memory."""
    model = torch.nn.BatchNorm1d(2, affine=has_parameters)
    verifier = CopyVerifier(Tracked(model=model), digests=None)

    verifier.begin_step(is_copying=True)
    model.get_buffer("running_mean").add_(1)
    verifier.detect_changes(3)

    assert verifier.was_changed(3)
    assert not verifier.is_torn(3)
