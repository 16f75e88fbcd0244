"""What this worker says in the control piece of a step: what it wishes, and what only it knows of its slots."""

from __future__ import annotations

import time

from reknit.checkpoint.manifest import offline_checkpoint_id
from reknit.worker.collective.step_agreement import NEVER, StepRequests

from .graceful_leave import GracefulLeave
from .joining.result_stream import CatchUpServer
from .ledger_queue import Pending
from .thread_exchange import Exchange

FED_LATELY = 10.0
"""Seconds (and one step) for which somebody outside whose feed ended out of turn counts as still learning."""
LAST_CHECKPOINT = 10.0
"""Seconds that the workers of a run that stops go on for its last checkpoint to be asked for, if that never happens."""


class StepRequestBuilder:
    """Speaks for one worker."""

    def __init__(self, shared: Exchange, ledger: Pending, *, parting: GracefulLeave, feeder: CatchUpServer) -> None:
        self._shared = shared
        self._parting = parting
        self._feeder = feeder
        self._ledger = ledger
        self._stays_until = 0.0
        self._cut_off = 0
        self._fed_lately = (0.0, -1)

    def stop(self, *, awaits_checkpoint: bool) -> None:
        """The run was asked to stop (bus thread): all leave together, not before the last checkpoint was asked for."""
        self._stays_until = time.monotonic() + (LAST_CHECKPOINT if awaits_checkpoint else 0.0)
        self._parting.stopping = True

    def checkpoint_asked(self) -> None:
        """A checkpoint was asked for (bus thread): if the run stops it is the last one, and no reason to stay."""
        if self._parting.stopping:
            self._stays_until = 0.0

    def wishes(self) -> StepRequests:
        """Return this worker's input to the step agreement. Blocks until its digests are ready (engine thread)."""
        shared = self._shared
        tries = shared.own_tries()
        weights = shared.own_weights() if shared.own_slots() else 0
        fed, now = self._teaches_outside(), time.monotonic()
        # between two actives one without slots speaks too; but nothing is missing where it has left the loop
        away = shared.away and bool(shared.own_slots())
        leaves = bool(shared.leaving) and now >= self._stays_until
        offline = shared.outlet.offline
        with shared.cv:
            stopping = self._parting.stopping  # looked at last: what follows from it is never said without it
            return StepRequests(
                plan=shared.plan if shared.plan and shared.plan.generation == shared.generation else None,
                leaving=self._parting.leavers | ({shared.worker} if leaves else frozenset()),
                checkpoint=shared.checkpoint if shared.step + 1 >= shared.checkpoint_from else "",
                ledger=self._ledger.stored,
                chain=shared.chain,
                weights=weights,
                state=shared.weights.state if weights else 0,
                notes=tuple(shared.notes[slot] for slot in sorted(shared.notes)),
                switch=shared.upcoming.generation if shared.upcoming is not None else 0,
                fed=fed and not shared.last_save.hurries(now),
                stopping=stopping,
                tries=tries,
                away=frozenset({shared.worker}) if away else frozenset(),
                left_since=shared.since if away and not shared.leaving else NEVER,
                runs_since=NEVER if shared.away else shared.since,
                unsaved=not stopping and shared.last_save.due(now, shared.step + 1),
                unwritten=not stopping and shared.last_save.unwritten(now),
                offline=offline,
                offline_checkpoint=self._offline_checkpoint(now),
            )

    def _offline_checkpoint(self, now: float) -> str:
        """Return the checkpoint to take after this step if any worker is offline; empty if none is due."""
        shared, steps = self._shared, self._shared.step + 1
        writer = bool(shared.owners) and shared.owners[0].worker == shared.worker
        due = shared.offline.due(now, steps, writer=writer, leaving=bool(shared.leaving))
        return offline_checkpoint_id(shared.context.run, steps, shared.generation) if due else ""

    def _teaches_outside(self) -> bool:
        """Somebody outside learns from us, or did a moment ago and begins anew."""
        now, step = time.monotonic(), self._shared.step
        fed = bool(self._feeder.fed)  # asked first: one that ends in this moment is counted below
        if (cut_off := self._feeder.cut_off) > self._cut_off:
            self._cut_off = cut_off
            self._fed_lately = now + FED_LATELY, step + 1
        until, last = self._fed_lately
        return fed or now < until or step <= last
