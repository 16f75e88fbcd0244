"""Replaces this worker's training state with a saved state or with that of a peer.

Only the training thread uses these objects, and never while the script is computing a micro-batch.
"""

from __future__ import annotations

from typing import NoReturn

from reknit._utils import msgpack_codec
from reknit._utils.errors import RefusedByJob, StateError
from reknit.checkpoint.ring_format import Layout
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.flat_buffer import FlatPacker
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.tasks import StateCopy
from reknit.worker.ring.replica import serialization
from reknit.worker.ring.replica.checkpointing import Checkpointer
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.runtime.driver import RingDriver

from .divergence_reporter import DivergenceReporter
from .replica_progress import CatchUpTracker, ReplicaProgress, StateOrigin
from .restore import ReplicaRestorer


class DatasetPosition:
    """The position in an iterable dataset, which a saved state holds in its ``script`` field."""

    def __init__(self, batches: Batches) -> None:
        self._batches = batches

    def export(self) -> bytes:
        """Serialize the position in an iterable dataset."""
        position = self._batches.export()
        if position is None:
            return b""
        return msgpack_codec.pack(position)

    def load(self, data: bytes, step: int) -> None:
        """Restore the dataset position at ``step``."""
        has_position = self._batches.export() is not None
        if has_position:
            position = msgpack_codec.unpack(data) if data else None
            self._batches.restore(position, step)


class ReplicaLoader:
    """Loads a state into the tracked objects when the ring protocol requests it.

    Before a peer's state is written, the checkpointer must finish its background copies (`wait`).
    Afterward, `commit_buffers` makes the loaded module buffers those that each micro-batch starts
    from. The worker then replays the steps that were committed since the peer made its copy.

    Args:
        driver: The interface to the ring protocol.
        tracked: The objects that make up the state.
        batches: The data source, whose position is loaded together with the tracked objects.
        flat: Holds the committed module buffers.
        checkpointer: May still be copying the state that is replaced.
        restorer: Loads a checkpoint or snapshot, and commits its module buffers.

    Attributes:
        progress: The step of the state. A load sets it, and `ReplicaManager` advances it.
        catch_up: The replay of missed steps, which starts here and ends in `ReplicaManager`.
    """

    def __init__(
        self,
        *,
        driver: RingDriver,
        tracked: Tracked,
        batches: Batches,
        flat: FlatPacker,
        checkpointer: Checkpointer,
        restorer: ReplicaRestorer,
    ) -> None:
        self._driver = driver
        self._tracked = tracked
        self._batches = batches
        self._flat = flat
        self._checkpointer = checkpointer
        self._restorer = restorer
        self._divergence = DivergenceReporter(driver, tracked)
        self.progress = ReplicaProgress()
        self.catch_up = CatchUpTracker(driver)

    def restore_saved_state(self) -> None:
        """Restore the latest checkpoint or snapshot, because no running worker has the state."""
        restored = self._restorer.restore(self.progress.position, self._driver.ledger)
        self.progress.record_load(restored.step, restored.chain, StateOrigin.RESTORE)
        self._load_dataset_position(restored.script)

    def load_peer_state(self, copy: StateCopy) -> None:
        """Load the training state and the recent sample ledger records that a peer has sent.

        Raises:
            RefusedByJob: If the state does not match the tracked objects, or if this worker's
                weights have repeatedly differed from those of the other workers.
        """
        self._checkpointer.wait()
        layout = Layout.decode(copy.layout)
        self._divergence.warn_or_evict(self.progress.position, copy.step, layout)
        try:
            serialization.load(self._tracked, layout, copy.memory)
        except StateError as error:
            refuse_run(
                self._driver,
                f"the run's state before step {copy.step} does not match this worker's objects: "
                f"{error}",
                error,
            )

        self._flat.commit_buffers()
        self._checkpointer.discard()  # Its unverified copies hold the state that was replaced.
        self._driver.ledger.merge(copy.ledger)
        self.start_catching_up()
        self.progress.record_load(copy.step, copy.chain, StateOrigin.PEER)
        self._driver.handle_event(ev.StateLoaded(copy.step))
        # This uses the new `position`, and may report to the ring that the data ends there.
        self._load_dataset_position(copy.script)

    def reload_peer_state(self, copy: StateCopy) -> None:
        """Load a peer's state again, to undo the script's changes since :meth:`load_peer_state`.

        Suppose that the script calls ``scheduler.step()`` before ``for batch in step``. The peer
        copies its state after that call. A joining worker loads the copy and then runs the same
        line, so its scheduler would be one step ahead without this second load.
        """
        self._checkpointer.wait()
        serialization.load(self._tracked, Layout.decode(copy.layout), copy.memory)
        self._flat.commit_buffers()

    def start_catching_up(self) -> None:
        """Record that this worker starts replaying missed steps.

        It publishes ``worker.caught_up`` when done.
        """
        self.catch_up.start()

    def _load_dataset_position(self, data: bytes) -> None:
        DatasetPosition(self._batches).load(data, self.progress.position)
        if self._batches.is_exhausted():
            self._driver.handle_event(ev.DataExhausted(self.progress.position))


def refuse_run(driver: RingDriver, reason: str, error: StateError) -> NoReturn:
    """Publish why this worker cannot take part in the run, and raise `RefusedByJob`."""
    message = f"{reason} ({error.hint})" if error.hint else reason
    driver.publish_refusal(message)
    raise RefusedByJob(reason, hint=error.hint) from error
