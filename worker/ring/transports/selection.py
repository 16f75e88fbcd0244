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


def allows_nccl(offers: Sequence[Abilities]) -> bool:
    """Return whether each member has its own GPU, and NCCL's connections need no protection."""
    gpus = {offer.gpu for offer in offers} - {""}
    is_one_node = len({offer.node for offer in offers}) == 1
    is_safe = is_one_node or all(offer.trusts_network for offer in offers)
    return len(gpus) == len(offers) and is_safe
