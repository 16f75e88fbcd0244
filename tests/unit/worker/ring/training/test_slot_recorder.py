"""Tests for the inspection of a micro-batch's loss."""

import torch

from reknit.worker.ring.training.slot_recorder import is_sum_reduction


def test_summed_loss_is_found_next_to_a_constant() -> None:
    loss = torch.nn.MSELoss(reduction="sum")(torch.ones(2, requires_grad=True), torch.zeros(2))
    assert is_sum_reduction(loss + torch.tensor(1.0))
