"""Publishes the reports of a node's ranks as events of the job.

The broker stores only the first event with a given message ID, so the ID determines which reports
are duplicates. For example, if 64 ranks find the same NaN, all nodes use the same ID, and one event
is stored. A report that may be repeated with new content has a timestamp in its ID.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

import msgspec

from reknit.events import (
    Event,
    LastStepReported,
    NumericalFaultReported,
    UsableSizesReported,
)
from reknit.worker.process import agent_channel, step_counter

from .decision.actions import Post


class RankEvents:
    """Publishes the reports of one attempt (one launch of all ranks).

    Args:
        run: The ID of the run.
        generation: The generation of the attempt.
        post: Publishes an event.
    """

    def __init__(self, run: str, generation: int, post: Callable[[Post], None]) -> None:
        self._run = run
        self._generation = generation
        self._post = post
        self._posted_message_ids: set[str] = set()

    def forward(self, message: agent_channel.Message) -> None:
        """Publish the event that a rank's message carries, if any."""
        match message:
            case agent_channel.CheckpointEnded(event=ended):
                message_id = f"{ended.checkpoint}-{type(ended).__name__}"
            case agent_channel.SpikesChanged(event=changed):
                spikes = "-".join(f"{spike.step}-{spike.has_recovered}" for spike in changed.spikes)
                message_id = f"spikes-{changed.run}-{self._generation}-{spikes}"
            case agent_channel.ResumeCompared(event=checked):
                # The broker must not discard a later finding as a duplicate.
                revision = f"{checked.severity}-{len(checked.findings)}"
                message_id = f"resume-{checked.run}-{checked.generation}-{revision}"
            case agent_channel.MilestonePassed(event=reached):
                message_id = f"milestone-{reached.run}-{reached.generation}-{reached.milestone}"
            case agent_channel.HistoryDecided(event=decided):
                message_id = f"history-{decided.run}-{decided.request.id}-{self._generation}"
            case _:
                return
        self._post(Post(message.event, message_id))

    def publish_last_step(
        self, step: int | None, idle_seconds: float | None, counter: step_counter.CounterReading
    ) -> None:
        """Publish how far a rank had advanced when it exited."""
        report = LastStepReported(
            self._run,
            self._generation,
            step,
            idle_seconds,
            counter.saving_before,
            counter.saving_after,
        )
        # Reports with and without an idle time get different IDs. Otherwise, an incomplete report
        # that arrives first would make the broker drop a complete report as a duplicate.
        lacks_idle_time = idle_seconds is None
        self._post_once(
            report, f"last-step-{report.run}-{report.generation}-{step}-{lacks_idle_time}"
        )

    def publish_sizes(self, message: agent_channel.SizesRestricted, *, is_rank_zero: bool) -> None:
        """Publish the world sizes with which the script can train.

        All ranks report the same sizes, so normally only the report of rank 0 is published. If the
        current size is unusable (`ends_attempt`), the reporting rank waits to be killed. Any rank's
        report is then published, because rank 0 may be waiting for that rank and never report.
        """
        report = UsableSizesReported(self._run, self._generation, message.source, message.usable)
        message_id = f"sizes-{report.run}-{report.generation}"
        if message.ends_attempt:
            self._post(Post(report, message_id))
        elif is_rank_zero:
            self._post(Post(report, f"{message_id}-{time.monotonic_ns()}"))

    def publish_fault(
        self, message: agent_channel.FaultFound, node_of_rank: Sequence[str]
    ) -> NumericalFaultReported | None:
        """Publish and return a fault, unless another local rank has already reported it."""
        fault = message.fault
        if fault.rank is not None and fault.node is None:
            fault = msgspec.structs.replace(fault, node=node_of_rank[fault.rank])
        report = NumericalFaultReported(self._run, self._generation, message.outcome, fault)
        message_id = (
            f"fault-{report.run}-{report.generation}-{report.outcome}-{fault.kind}-{fault.step}"
        )
        is_new = self._post_once(report, message_id)
        return report if is_new else None

    def _post_once(self, report: Event, message_id: str) -> bool:
        """Publish a report that many ranks make.

        Return False if another rank of this node has already made it.
        """
        if message_id in self._posted_message_ids:
            return False
        self._posted_message_ids.add(message_id)
        self._post(Post(report, message_id))
        return True
