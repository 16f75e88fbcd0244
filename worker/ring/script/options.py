"""The ways in which a caller other than ``Ring.steps`` may run the protocol."""

from __future__ import annotations

import dataclasses


@dataclasses.dataclass(frozen=True, kw_only=True)
class LoopOptions:
    """The defaults are those of a hand-written loop. Only `claims_main` may differ between workers.

    Attributes:
        averages: Whether ``.grad`` receives the weighted mean of the slots, instead of their sum.
        compares_objects: Whether the members compare their schedulers, scalers and moving averages.
        gathers_proposals: Whether the members all-gather their proposals. That takes half the hops
            of a fold, but more bytes, so it suits a script that also waits between its steps.
        has_sparse_audits: See `Audit.is_scheduled`.
        reloads_after_start: See `LocalState`.
        ends_with_main: See `Membership`.
        claims_main: Whether this worker was the main process in its script's setup.
    """

    averages: bool = True
    compares_objects: bool = True
    gathers_proposals: bool = False
    has_sparse_audits: bool = False
    reloads_after_start: bool = False
    ends_with_main: bool = False
    claims_main: bool = False
