"""Writes a node's in-memory snapshot as an offline checkpoint when the node leaves and its workers cannot save."""

from __future__ import annotations

import queue
import time
from pathlib import Path

import msgspec

from reknit.checkpoint.commit import commit
from reknit.checkpoint.manifest import file_numbers, offline_checkpoint_id
from reknit.checkpoint.object_store import ObjectPath, storage_path
from reknit.checkpoint.storage import StoragePath
from reknit.checkpoint.tensor_layout import Layout, chunk_count
from reknit.config.child_process_env import RunContext
from reknit.events import CheckpointFailed, CheckpointWritten
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import CheckpointError, ReknitError
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.ring.runtime.event_sink import EventSink
from reknit.worker.ring.runtime.ledger_queue import LedgerQueue
from reknit.worker.state.checkpoints.writer import Writer
from reknit.worker.state.snapshots.buffers import Snapshot

from . import memory_file
from .checkpointing import draft_offline, latest_manifest
from .flat_state import weights_are_finite
from .restore import is_in_lineage
from .saver_process import SaveRequest

_CLAIM_POLL_INTERVAL = 0.5


def save(request: SaveRequest) -> None:
    """Save the latest snapshot, or wait while another node saves its own. The agent limits the duration."""
    context = request.context
    file = memory_file.latest(memory_file.open_files(request.memory))
    if file is None or (header := file.sealed()) is None or not is_in_lineage(request.restored, header):
        return
    try:
        root = storage_path(context.checkpoint_dir)
        # Every node has the whole state, and the broker may be unavailable, so the storage elects the writer. The name
        # ensures that neither a lost node nor one with an outdated snapshot blocks the other savers.
        claim = root / context.job / f".saving-{context.run}-g{header.generation}-g{request.generation}"
        if not _create(claim, context.node):
            while claim.exists():  # A scheduler may kill all nodes as soon as one of them exits.
                time.sleep(_CLAIM_POLL_INTERVAL)
            return
        try:
            _save_if_newer(request, root, file)
        finally:
            claim.unlink(missing_ok=True)
    except (ReknitError, OSError) as error:
        print_notice(f"failed to save the snapshot of step {header.step}: {error}")


def _create(claim: StoragePath, node: str) -> bool:
    """Create a file unless it exists, and return whether this node has created it."""
    if isinstance(claim, ObjectPath):
        return claim.create(node.encode())
    assert isinstance(claim, Path)
    claim.parent.mkdir(parents=True, exist_ok=True)
    try:
        claim.touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def _save_if_newer(request: SaveRequest, root: StoragePath, file: memory_file.MemoryFile) -> None:
    context = request.context
    header, memory, rest = file.read_copy()
    parent = latest_manifest(root, context)
    if parent is not None and parent.run == context.run and parent.step >= header.step:
        return
    layout, script, records = msgpack_codec.unpack(rest)
    files = _write(
        context, Snapshot(header.step, header.chain, header.generation, Layout.decode(layout), memory, script)
    )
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
