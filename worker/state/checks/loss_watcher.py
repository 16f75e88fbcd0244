"""Passes the logged losses to the spike detector, and reports its findings.

See docs/design/loss-spikes.md.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress

from msgspec.structs import replace

from reknit._utils.errors import ReknitError
from reknit.checkpoint.storage import LISTING_TIMEOUT, in_background
from reknit.events import LossSpike, LossSpikesChanged
from reknit.worker.process import agent_channel
from reknit.worker.process.metrics import recorder
from reknit.worker.state import loss_history
from reknit.worker.state.loss_history import Loss, LossHistory


class LossWatcher:
    """The loss history of one rank.

    Only the lowest rank that logs a loss saves and reports its history. Each spike has a
    ``good_step`` to roll back to. The detector sets it to the step of the last normal loss, and a
    report lowers it to the nearest step that has a checkpoint.

    The reporting rank is chosen at each coordination point, through :attr:`priority` and
    :meth:`select`. Each report runs on a background thread, because it lists the checkpoints, and
    waits for the previous report so that the agent receives them in order.

    The reporting threads thus run one at a time. They receive immutable spikes, and write only
    ``_found_checkpoints``. All other mutable attributes belong to the training thread.

    Args:
        agent: The socket to the agent, which receives the reports.
        run: The ID of the run.
        rank: This rank.
        size: The world size.
        find_checkpoint: Returns the step of the latest checkpoint up to a step, or None. It may
            block.
    """

    def __init__(
        self,
        agent: socket.socket,
        run: str,
        *,
        rank: int,
        size: int,
        find_checkpoint: Callable[[int], int | None],
    ) -> None:
        self._agent = agent
        self._run = run
        self._rank = rank
        self._size = size
        self._find_checkpoint = find_checkpoint
        self._history = LossHistory()
        self._has_logged = False
        self._is_selected = False
        self._reported_spikes: tuple[LossSpike, ...] = ()
        self._latest_report: Future[None] | None = None
        # The step of the checkpoint that was reported for each spike, by the step of the spike. The
        # reporting thread replaces the whole dictionary, so readers need no lock.
        self._found_checkpoints: dict[int, int] = {}

    def subscribe(self) -> None:
        """Become the receiver of the losses that this process logs."""
        recorder.watch_sampled_losses(self.observe)

    @property
    def priority(self) -> int:
        """A number that is highest on the lowest rank that has logged a loss, or else on rank 0.

        If ranks 2 and 3 of four have logged one, the priorities are 0, -1, 2 and 1, so rank 2 wins.
        If none has, they are 0, -1, -2 and -3.
        """
        if self._has_logged:
            return self._size - self._rank
        return -self._rank

    def select(self, highest_priority: float) -> None:
        """Determine whether this rank reports, given the highest :attr:`priority` of any rank."""
        self._is_selected = highest_priority == self.priority
        self._report_changes()

    def observe(self, step: int, value: float) -> None:
        """Record a loss that the script has logged after ``step`` steps."""
        self._has_logged = True
        self._history = loss_history.observe(self._history, Loss(step, value))
        self._report_changes()

    def start_training(self, step: int) -> None:
        """Forget the losses of the previous training."""
        self._history = loss_history.start_training(self._history, step)

    def restore(self, saved: LossHistory | None) -> None:
        """Continue with the history of a snapshot or checkpoint, or an empty one if it has none."""
        self._history = LossHistory() if saved is None else saved

    def history_to_save(self) -> LossHistory | None:
        """Return the history for a snapshot, or None if another rank saves its history.

        This does not wait for a report in progress. Until that report has found a checkpoint, a
        spike is saved with the step of its last normal loss, and retention keeps the latest
        checkpoint up to that step.
        """
        if not self._is_selected:
            return None
        spikes = tuple(self._with_found_checkpoint(spike) for spike in self._history.spikes)
        return replace(self._history, spikes=spikes)

    def flush(self) -> None:
        """Wait for at most ``LISTING_TIMEOUT`` seconds until the latest report has been sent."""
        if self._latest_report is not None:
            wait([self._latest_report], LISTING_TIMEOUT)

    def _with_found_checkpoint(self, spike: LossSpike) -> LossSpike:
        """Set a spike's rollback step to the checkpoint that was reported for it, if any.

        For example, the loss was normal at step 105, and the report named checkpoint 50 while
        checkpoint 100 was still being written. Retention must then keep checkpoint 50.
        """
        return replace(spike, good_step=self._found_checkpoints.get(spike.step, spike.good_step))

    def _report_changes(self) -> None:
        spikes = self._history.spikes
        if not self._is_selected or spikes == self._reported_spikes:
            return
        self._reported_spikes = spikes
        previous = self._latest_report
        self._latest_report = in_background(lambda: self._send(spikes, after=previous))

    def _send(self, spikes: Sequence[LossSpike], *, after: Future[None] | None) -> None:
        """Find each spike's checkpoint and notify the agent. This runs on a reporting thread."""
        if after is not None:
            wait([after])
        with_earlier_results = [self._with_found_checkpoint(spike) for spike in spikes]
        located = tuple(self._locate(spike) for spike in with_earlier_results)
        self._found_checkpoints = {
            spike.step: spike.good_step for spike in located if spike.has_checkpoint
        }
        event = LossSpikesChanged(self._run, located)
        with suppress(OSError):  # If the agent has exited, the report has no recipient.
            agent_channel.send(self._agent, agent_channel.SpikesChanged(event))

    def _locate(self, spike: LossSpike) -> LossSpike:
        """Lower a spike's ``good_step`` to a checkpoint, unless the storage is unavailable."""
        try:
            step = self._find_checkpoint(spike.good_step)
        except (ReknitError, OSError):
            return spike  # `has_checkpoint` remains None, which the report shows as unknown.
        if step is None:
            return replace(spike, has_checkpoint=False)
        return replace(spike, has_checkpoint=True, good_step=step)
