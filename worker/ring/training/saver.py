"""Writes a node's in-memory snapshot as an offline checkpoint when the node leaves and its workers cannot save."""

from __future__ import annotations

import contextlib
import queue
import time
from pathlib import Path

import msgspec

from reknit.checkpoint.commit import commit
from reknit.checkpoint.manifest import Manifest, file_numbers, offline_checkpoint_id
from reknit.checkpoint.object_store import ObjectPath, storage_path
from reknit.checkpoint.storage import StoragePath
from reknit.checkpoint.tensor_layout import chunk_count
from reknit.config.child_process_env import RunContext
from reknit.events import CheckpointFailed, CheckpointWritten
from reknit.runtime.errors import CheckpointError
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.ring.runtime.event_sink import EventSink
from reknit.worker.ring.runtime.ledger_queue import LedgerQueue
from reknit.worker.state.checkpoints.writer import Writer
from reknit.worker.state.restore_order import position_in, restore_order
from reknit.worker.state.save_requests import RingSave
from reknit.worker.state.snapshots.buffers import Snapshot
from reknit.worker.state.snapshots.parts import Part
from reknit.worker.state.snapshots.store import FilePair

from . import snapshot_contents
from .checkpointing import draft_offline, latest_manifest
from .flat_state import weights_are_finite

_CLAIM_POLL_INTERVAL = 0.5


def save(request: RingSave) -> None:
    """Save the latest snapshot, or wait while another node saves its own. The agent limits the duration."""
    context = request.context
    pair = FilePair(request.memory)
    if not (snapshots := _unsaved_snapshots(request, pair, None)):
        return
    root = storage_path(context.checkpoint_dir)
    # Every node has the whole state, and the broker may be unavailable, so the storage elects the writer. The name
    # ensures that neither a lost node nor one with an outdated snapshot blocks the other savers.
    claim = root / context.job / f".saving-{context.run}-g{snapshots[0].generation}-g{request.generation}"
    if not _create(claim, context.node) and not _is_own(claim, context.node):
        while claim.exists():  # A scheduler may kill all nodes as soon as one of them exits.
            time.sleep(_CLAIM_POLL_INTERVAL)
        return
    try:
        _save_if_newer(request, root, pair)
    finally:
        claim.unlink(missing_ok=True)


def _create(claim: StoragePath, node: str) -> bool:
    """Create a file with the node's name unless it exists, and return whether this call has created it."""
    if isinstance(claim, ObjectPath):
        return claim.create(node.encode())
    assert isinstance(claim, Path)
    claim.parent.mkdir(parents=True, exist_ok=True)
    try:
        claim.touch(exist_ok=False)
    except FileExistsError:
        return False
    with contextlib.suppress(OSError):  # On a full disk, the caller must still remove the file.
        claim.write_bytes(node.encode())
    return True


def _is_own(claim: StoragePath, node: str) -> bool:
    """Return whether a failed attempt of this node has left the claim behind."""
    try:
        return claim.read_bytes() == node.encode()
    except FileNotFoundError:
        return False


def _unsaved_snapshots(request: RingSave, pair: FilePair, latest: Manifest | None) -> list[Part]:
    """Return the snapshots that a restore would try, except for one whose step the checkpoint ``latest`` has."""
    run = request.context.run
    saved = position_in(run, latest)
    order = restore_order(pair.headers().values(), saved, restored=position_in(run, request.restored))
    return [part for part in order if saved is None or part.step != saved.step]


def _read_first_intact(pair: FilePair, snapshots: list[Part]) -> tuple[Snapshot, bytes]:
    for part in snapshots:
        try:
            return snapshot_contents.read(pair, part, copy=True)  # A worker may still be taking snapshots.
        except CheckpointError as error:
            print_notice(f"warning: {error}")
    raise CheckpointError("all snapshots are damaged")


def _save_if_newer(request: RingSave, root: StoragePath, pair: FilePair) -> None:
    context = request.context
    parent = latest_manifest(root, context)
    if not (snapshots := _unsaved_snapshots(request, pair, parent)):
        return
    snapshot, records = _read_first_intact(pair, snapshots)
    files = _write(context, snapshot)
    ledger = LedgerQueue(context.run, request.terms.slots, EventSink())
    ledger.merge(records)
    draft = draft_offline(files, parent, context=context, terms=request.terms, ledger=ledger, done=request.done)
    manifest = commit(root, msgspec.structs.replace(draft, after_failure=request.after_failure), request.event_log)
    print_notice(f"saved the snapshot of step {manifest.step}: {root / context.job / manifest.directory}")


def _write(context: RunContext, snapshot: Snapshot) -> dict[int, CheckpointWritten]:
    """Write all files of a checkpoint, and return them by number."""
    reports: queue.SimpleQueue[CheckpointWritten | CheckpointFailed] = queue.SimpleQueue()
    writer = Writer(
        context.node,
        job=context.job,
        checkpoint_dir=context.checkpoint_dir,
        keep=context.checkpoint_keep,
        post=reports.put,
        finite=lambda state: weights_are_finite(state.layout, state.memory, parameters=()),
    )
    numbers = file_numbers(chunk_count(snapshot.layout.total, writer.chunk_bytes))
    writer.write(snapshot, offline_checkpoint_id(context.run, snapshot.step, snapshot.generation), numbers)
    files: dict[int, CheckpointWritten] = {}
    while len(files) < len(numbers):
        report = reports.get()
        if isinstance(report, CheckpointFailed):
            raise CheckpointError(report.reason)
        if not report.waits:
            files[report.chunk] = report
    return files
