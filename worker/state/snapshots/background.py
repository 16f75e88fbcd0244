"""Copies a part from the GPUs while the training continues, and verifies the copy."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from reknit._utils import log
from reknit._utils.large_buffers import Buffer
from reknit.worker.device.copies import copy_pieces
from reknit.worker.device.side_stream import hook_optimizers, start_downloads
from reknit.worker.device.streams import start_thread

from .contents import PartContents
from .memory import BufferContents

# Downloading this much delays a step as little as launching any kernel. It covers the statistics of
# batch normalization, which the next forward pass changes.
_EARLY_BYTES = 64 * 1024
_MAX_THREADS = 4  # Each verifies about 2 GB per second.
_log = log.get("state")


class BackgroundCopier:
    """Writes one part at a time. Create it before the first optimizer step.

    Only optimizer steps wait for the copy, but a script may write to its state at any time. Each
    copy is therefore compared with the checksums from the end of its step. A tensor that has ever
    differed is copied before the next step from then on.

    Attributes:
        has_failed: Whether the latest copy is wrong. The next one then blocks, so it cannot fail.
        seconds: For how long the latest copy has run in the background.
    """

    def __init__(self) -> None:
        self.has_failed = False
        self.seconds = 0.0
        self._early_paths: set[str] = set()
        hook_optimizers()

    def start(
        self,
        contents: PartContents,
        buffer: Buffer,
        present: BufferContents,
        on_verified: Callable[[], None] = lambda: None,
        *,
        blocks: bool = False,
    ) -> Future[bool]:
        """Write what a buffer lacks of a part, without waiting for a GPU, and update ``present``.

        The tensors may change afterward. The caller must not use ``buffer`` or ``present`` until
        the future is done.

        Args:
            on_verified: Is called on any thread if the copy is right, before the future is done.
            blocks: Whether to complete the copy in this call.

        Returns:
            A future for whether the copy is right.
        """
        missing = contents.start_write(buffer, present)
        tensors = contents.tensors
        stored = contents.description.tensors
        blocking, early, late = [], [], []
        for piece in missing:
            tensor = tensors[piece.tensor]
            # To verify a part of a strided tensor, the device would need memory for a copy of it.
            can_verify = tensor.is_contiguous() or piece.size == tensor.nbytes
            changes_early = stored[piece.tensor].path in self._early_paths
            if blocks or self.has_failed or not tensor.is_cuda or not can_verify:
                blocking.append(piece)
            elif changes_early or piece.size <= _EARLY_BYTES or not tensor.is_contiguous():
                early.append(piece)
            else:
                late.append(piece)
        self.has_failed = False
        self.seconds = 0.0

        copy_pieces(tensors, blocking, buffer)
        present.update(missing[piece] for piece in blocking)
        if not (queued := early + late):
            on_verified()
            done: Future[bool] = Future()
            done.set_result(True)
            return done

        is_intact = contents.verifier(queued, buffer)
        wait_for_downloads = start_downloads(tensors, early, late, buffer)
        started = time.monotonic()
        step = contents.part.step

        def verify() -> bool:
            wait_for_downloads()
            thread_count = min(_MAX_THREADS, len(os.sched_getaffinity(0)))
            with ThreadPoolExecutor(thread_count, "reknit-verify") as threads:
                results = dict(zip(queued, threads.map(is_intact, queued), strict=True))
            present.update(missing[piece] for piece in queued if results[piece])
            self.seconds = time.monotonic() - started
            if changed := {stored[piece.tensor].path for piece in queued if not results[piece]}:
                _log.debug("tensors changed during their copy", step=step, paths=sorted(changed))
                self._early_paths |= changed
                self.has_failed = True
                return False
            on_verified()
            return True

        return start_thread(verify, tensors[queued[0].tensor].device)
