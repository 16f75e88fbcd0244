"""Tracks the failures and numerical problems of a run until its workers have recovered."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import NamedTuple, TypeVar

from reknit.events import (
    CheckpointRestored,
    Event,
    JobFinished,
    StepNotFinite,
    StepsCommitted,
    WorkerCaughtUp,
    WorkerDiverged,
    WorkerExited,
    WorkerFailed,
    WorldChanged,
)
from reknit.job.status.model import Status

_PARTICIPATING = ("active", "spare")
_Failure = TypeVar("_Failure", WorkerFailed, WorkerExited, WorkerDiverged)


class NonFiniteSteps(NamedTuple):
    """Consecutive steps in which a slot had non-finite values."""

    first: StepNotFinite
    latest: StepNotFinite


@dataclasses.dataclass(frozen=True, slots=True)
class UnresolvedFailures:
    """The unresolved failures of each worker, and the history of diverged results on each node.

    Attributes:
        failed: The script's exception, by worker.
        exited: The unexpected exit, by worker.
        diverged: The divergence of each worker that has not resynced yet.
        nodes_diverged: The divergences in this run that count against each node.
        not_finite: The current series of non-finite steps.
    """

    failed: Mapping[str, WorkerFailed] = dataclasses.field(default_factory=dict)
    exited: Mapping[str, WorkerExited] = dataclasses.field(default_factory=dict)
    diverged: Mapping[str, WorkerDiverged] = dataclasses.field(default_factory=dict)
    nodes_diverged: Mapping[str, tuple[WorkerDiverged, ...]] = dataclasses.field(
        default_factory=dict
    )
    not_finite: NonFiniteSteps | None = None

    def apply(self, event: Event, status: Status) -> UnresolvedFailures:  # noqa: PLR0911 - One case per event type.
        """Return the unresolved failures after one event, given the job status after it."""
        match event:
            case WorkerFailed():
                return dataclasses.replace(self, failed={**self.failed, event.worker: event})
            case WorkerExited() if not event.expected:
                return dataclasses.replace(self, exited={**self.exited, event.worker: event})
            case WorkerDiverged():
                events = self.nodes_diverged.get(event.node, ())
                # A divergence that the script may have caused does not count against the node.
                # Gradients also differ if the script depends on untracked state.
                if event.attribution != "script" and event.quantity != "gradient":
                    events = (*events, event)
                return dataclasses.replace(
                    self,
                    diverged={**self.diverged, event.worker: event},
                    nodes_diverged={**self.nodes_diverged, event.node: events},
                )
            case StepNotFinite() if event.run == status.run:
                first = self.not_finite.first if self.not_finite is not None else event
                return dataclasses.replace(self, not_finite=NonFiniteSteps(first, event))
            case StepsCommitted() | CheckpointRestored() if self.not_finite is not None:
                return self._finite_again(event, status)
            case JobFinished(outcome="completed" | "stopped"):
                return UnresolvedFailures()
            case WorkerCaughtUp() if event.worker in self.diverged:
                diverged = dict(self.diverged)
                del diverged[event.worker]
                return dataclasses.replace(self, diverged=diverged)
            # Any other event, including one that failed a guard above, may complete a replacement.
            case _ if status.mode == "ring" or isinstance(event, WorldChanged):
                return self._without_recovered(status)
            # In restart mode, only a membership change replaces ranks. Skipping the check matters,
            # because a restart has thousands of events.
            case _:
                return self

    def _finite_again(
        self, event: StepsCommitted | CheckpointRestored, status: Status
    ) -> UnresolvedFailures:
        """Forget the non-finite steps after a later commit or a restore, if the loss is finite."""
        assert self.not_finite is not None
        is_earlier_commit = (
            isinstance(event, StepsCommitted) and event.last <= self.not_finite.latest.step
        )
        if (
            is_earlier_commit
            or event.run != status.run
            or status.losses.non_finite_since is not None
        ):
            return self
        return dataclasses.replace(self, not_finite=None)

    def _without_recovered(self, status: Status) -> UnresolvedFailures:
        if not self.failed and not self.exited and not self.diverged:
            return self
        failed = _without_replaced(self.failed, status)
        exited = _without_replaced(self.exited, status)
        # A replacement process has fresh memory and received its state from other workers, so it
        # has not diverged.
        diverged = _without_replaced(self.diverged, status)
        if (failed, exited, diverged) == (self.failed, self.exited, self.diverged):
            return self
        return dataclasses.replace(self, failed=failed, exited=exited, diverged=diverged)


def _without_replaced(failures: Mapping[str, _Failure], status: Status) -> dict[str, _Failure]:
    return {
        name: event
        for name, event in failures.items()
        if not _was_replaced(status, name, event.incarnation)
    }


def _was_replaced(status: Status, name: str, incarnation: int) -> bool:
    worker = status.workers.get(name)
    if worker is None:
        return False
    return worker.incarnation > incarnation and worker.state in _PARTICIPATING
