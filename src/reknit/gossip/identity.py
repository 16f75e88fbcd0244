"""Who a node of the gossip is."""

from __future__ import annotations

import dataclasses

from reknit.config.discovery.address import Address


@dataclasses.dataclass(frozen=True, slots=True)
class Self:
    """Who this node is."""

    name: str  # of the node, unique in the job
    epoch: int  # start of this process, milliseconds since 1970: a later process of this name has a greater one
    address: Address  # where it listens, as others reach it
