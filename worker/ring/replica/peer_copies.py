"""Copies the training state for the joining workers that have requested it."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future

from reknit._utils.errors import StateError
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.tasks import StateCopy
from reknit.worker.ring.runtime.driver import RingDriver

from .snapshot_contents import Snapshot
from .snapshotter import Snapshotter


class PeerCopies:
    """Takes each copy in the background, and passes it or its error to the ring protocol.

    Args:
        export_script: Returns the serialized ``DatasetPosition``.
        export_ledger: Returns the records of committed steps that may not be in the event log yet.
    """

    def __init__(
        self,
        driver: RingDriver,
        snapshotter: Snapshotter,
        export_ledger: Callable[[], bytes],
        export_script: Callable[[], bytes],
    ) -> None:
        self._driver = driver
        self._snapshotter = snapshotter
        self._export_ledger = export_ledger
        self._export_script = export_script

    def start(self, step: int, chain: int) -> None:
        """Start to copy the state before ``step``, whose rolling hash is ``chain``."""
        generation = self._driver.state.generation
        ledger = self._export_ledger()
        self._driver.handle_event(ev.CopyStarted(step))
        try:
            script = self._export_script()
            future = self._snapshotter.start(
                step, chain=chain, generation=generation, for_joining_workers=True
            )
        except StateError as error:  # Every other worker would fail in the same way.
            self._driver.handle_event(ev.CopyFailed(str(error), permanent=True))
            return
        future.add_done_callback(lambda finished: self._serve_copy(finished, ledger, script))

    def _serve_copy(self, finished: Future[Snapshot], ledger: bytes, script: bytes) -> None:
        error = finished.exception()
        if error is not None:  # The joining workers then try a different source.
            self._driver.handle_event(ev.CopyFailed(f"the snapshot failed: {error}"))
            return
        snapshot = finished.result()
        layout = snapshot.layout.encode()
        copy = StateCopy(snapshot.step, snapshot.chain, layout, snapshot.memory, ledger, script)
        self._driver.handle_event(ev.CopyFinished(copy))
