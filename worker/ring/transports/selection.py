"""Decides from the members' offers how a ring sums its gradients."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Abilities(NamedTuple):
    """What a member states in a negotiation."""

    node: str
    is_on_device: bool
    has_one_sum: bool  # It adds its slots in any order.
    gpu: str = ""  # The UUID of its GPU, if it can use NCCL.
    trusts_network: bool = False


def obstacle_to_nccl(members: Sequence[Abilities]) -> str:
    """Return why ``--transport auto`` does not use NCCL, or an empty string if it does."""
    gpus = {member.gpu for member in members}
    if "" in gpus:
        return "a worker cannot use NCCL"
    if len(gpus) < len(members):
        return "NCCL needs a separate GPU for each worker"
    is_one_node = len({member.node for member in members}) == 1
    if not (is_one_node or all(member.trusts_network for member in members)):
        return "NCCL does not encrypt, and not every node has --trust-network"
    return ""
