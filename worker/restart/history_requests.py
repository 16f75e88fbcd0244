"""Applies an operator's rollbacks and skips when the ranks start. See docs/design/state.md.

A run's *history* consists of its rollbacks, its skipped steps and the pending requests for either.
For example, an operator requests a rollback to step 500. When the ranks next start:

1. Rank 0 selects the target checkpoint.
2. All ranks verify its files, and check that they can load it at their world size.
3. Rank 0 records the change in the checkpoint directory, and then sends it to the agent, which
   publishes it in the event log.

Nothing is recorded before the verification, so a refused request loses no state.
"""

from __future__ import annotations

import functools
import socket
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TypeVar

import msgspec

from reknit._utils.errors import CheckpointError, StateError, StoreUnreachable, UsageError
from reknit.checkpoint.chunks import fetch_file, verify_file
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.directory import append_change, read_changes, remove_step_record
from reknit.checkpoint.lineage import (
    RunSelection,
    ancestry,
    candidates,
    rollback_target,
    run_of_listed,
)
from reknit.checkpoint.local_cache import list_checkpoints
from reknit.checkpoint.manifest import directory_name
from reknit.checkpoint.storage import StoragePath, call_with_retries, call_within, storage_path
from reknit.config.child_process_env import RunContext
from reknit.events import (
    CheckpointCommitted,
    History,
    HistoryChanged,
    HistoryChangeRefused,
    HistoryRequest,
)
from reknit.job.run import history
from reknit.job.run.history import RecordedChange
from reknit.worker.process import agent_channel
from reknit.worker.state.checkpoints.finder import CheckpointSource
from reknit.worker.state.group import Group
from reknit.worker.state.snapshots import protocol
from reknit.worker.state.snapshots.saved import SavedState

T = TypeVar("T")


class HistoryRequests:
    """Applies the pending requests of one attempt, before the ranks search for a saved state."""

    def __init__(
        self,
        group: Group,
        agent: socket.socket,
        attached: agent_channel.Attached,
        context: RunContext,
    ) -> None:
        self._group = group
        self._agent = agent
        self._attached = attached
        self._context = context
        self._history = attached.history
        # The runs whose recorded changes apply. An empty ID means that there is no such run.
        self._runs = {context.run, context.resume_run, context.first_run} - {""}

    def apply(self) -> agent_channel.Attached:
        """Apply the pending requests, and return ``attached`` with the resulting history.

        This is collective, and the history is the same on all ranks.

        Raises:
            UsageError: If a request from the flags of ``reknit run`` is refused. A refused request
                to a running job only causes a warning.
            StoreUnreachable: If the storage does not respond. The request then stays pending.
        """
        if self._group.rank == 0 and (self._history.pending or self._history.may_be_stale):
            self._reconcile_history()
        self._history = self._group.broadcast(self._history, History, source=0)

        # `History` is immutable, so applying an outcome does not affect this iteration.
        for request in self._history.pending:
            outcome = self._apply_or_refuse(request)
            self._apply_and_publish(outcome)
            if isinstance(outcome, HistoryChanged):
                # The steps that led to a NaN are no longer the next ones, so no replay follows.
                checks = msgspec.structs.replace(self._attached.numerical_checks, replay=None)
                self._attached = msgspec.structs.replace(self._attached, numerical_checks=checks)
        return self._attached.with_history(self._history)

    def _reconcile_history(self) -> None:
        """Apply the changes that the checkpoint directory records, but the event log lacks.

        Rank 0 may have failed between recording and publishing a change. The request then still
        appears to be pending, so its outcome is published now. The event log may also have been
        lost, which ``may_be_stale`` indicates.
        """
        changes = []
        if self._history.pending:
            # This read must succeed, or a recorded request could be applied twice.
            changes = self._retrying(self._read_changes)
        else:
            # A storage outage must not prevent a resume from an in-memory snapshot.
            with suppress(CheckpointError, StoreUnreachable):
                changes = call_within(self._read_changes, self._context.checkpoint_dir)

        changes = history.of_lineage(changes, self._runs)
        for change in changes:
            if change.event.request in self._history.pending:
                self._apply_and_publish(change.event)
        self._history = history.with_records(self._history, self._context.run, changes)

    def _apply_or_refuse(self, request: HistoryRequest) -> HistoryChanged | HistoryChangeRefused:
        """Apply or refuse a request. This is collective.

        Rank 0 plans the change, all ranks verify its target checkpoint, and rank 0 records it. A
        failure in any phase refuses the request on all ranks.
        """
        is_leader = self._group.rank == 0
        try:
            with self._refusing_together():
                plan = self._plan(request) if is_leader else None
            change: RecordedChange = self._group.broadcast(plan, RecordedChange, source=0)
            with self._refusing_together():
                self._verify(change.event.target)
            with self._refusing_together():
                if is_leader:
                    self._commit_change(change)
        except CheckpointError as error:
            reason = f"refused {history.format_flags(request)}: {error}"
            if request.is_from_submission:
                raise UsageError(
                    reason, hint="no state was lost; change or remove the option"
                ) from None
            self._group.report(f"warning: {reason}; training continues from the latest state")
            return HistoryChangeRefused(run=self._context.run, request=request, reason=reason)
        self._group.report(history.describe_change(change.event))
        return change.event

    @contextmanager
    def _refusing_together(self) -> Iterator[None]:
        """Raise ``CheckpointError`` on all ranks if the block fails on any of them."""
        with self._group.failing_together():
            try:
                yield
            except StoreUnreachable:
                raise  # This ends the attempt, and the request stays pending for the next one.
            except (CheckpointError, StateError, UsageError, OSError) as error:
                hint = getattr(error, "hint", None)
                raise CheckpointError(f"{error}; {hint}" if hint else str(error)) from error

    def _plan(self, request: HistoryRequest) -> RecordedChange:
        """Resolve a request to a target checkpoint and skipped steps, without changing anything."""
        context = self._context
        listed = self._retrying(lambda: list_checkpoints(context.checkpoint_dir, context.job))
        usable = candidates(listed, RunSelection.of(context))
        target = None
        target_number = None
        if request.rollback_to is not None:
            manifest = rollback_target(usable, request.rollback_to)
            path = str(self._directory / manifest.directory)
            target = CheckpointCommitted(
                manifest.checkpoint, manifest.step, path, manifest.bytes, seconds=0.0
            )
            target_number = manifest.number

        finite = [item.manifest.step for item in usable if item.manifest and item.manifest.finite]
        latest_step = max(finite[:1] + self._snapshot_steps(), default=0)
        event = HistoryChanged(
            run=context.run,
            generation=self._attached.generation,
            request=request,
            skipped_steps=history.skipped_after(request, self._history.skipped_steps, latest_step),
            previous_step=latest_step,
            target=target,
        )
        manifests = [item.manifest for item in listed if item.manifest is not None]
        runs = {earlier for run in self._runs for earlier in ancestry(manifests, run)}
        return RecordedChange(event=event, runs=tuple(sorted(runs)), target_number=target_number)

    def _snapshot_steps(self) -> list[int]:
        """Return the steps of this node's snapshots that no rollback has abandoned."""
        steps = []
        for path in self._attached.files.values():
            # The ranks could not resume from a missing or unreadable file, so it does not count.
            with suppress(OSError), Path(path).open("rb") as file:
                part = protocol.read_header(file.fileno())
                if part is not None and not self._history.abandons(part.generation):
                    steps.append(part.step)
        return steps

    def _verify(self, target: CheckpointCommitted | None) -> None:
        """Check this rank's share of the files, because a damaged target would lose the run."""
        if target is None:
            return  # The request only skips steps.
        path = self._directory / directory_name(target.step, target.checkpoint)
        source = CheckpointSource(path)
        for stored in source.manifest.files[self._group.rank :: self._group.size]:
            verify_file(fetch_file(path, stored), stored, self._retrying)
        with closing(SavedState(source, self._group.rank, self._group.size)) as saved:
            saved.check_world_size()

    def _commit_change(self, change: RecordedChange) -> None:
        """Store a change with retries. Once it is stored, every later resume applies it."""
        try:
            self._retrying(lambda: self._store_change(change))
        except (CheckpointError, OSError):
            # The write may have succeeded despite the error. Every later resume would then apply
            # the change, so this attempt must apply it too.
            if change not in self._retrying(self._read_changes):
                raise

    def _store_change(self, change: RecordedChange) -> None:
        """Delete the step records that a change invalidates, and append it to the stored history.

        This is idempotent, so it can be retried after a failure at any point.
        """
        context = self._context
        # This is the fencing check: it raises if another run or event log has taken over the
        # directory. It needs the ID of the event log, which is empty if the agent has none.
        if self._attached.event_log:
            records = RunRecords(self._directory.parent, context.job)
            records.wait_for_term(context.run, self._attached.event_log)

        # A step record holds the digests of the steps after a checkpoint, with which a resume is
        # verified. The records are deleted first: a missing one only skips that verification, but a
        # stale one would report the intended change as an inexact resume.
        for item in list_checkpoints(context.checkpoint_dir, context.job):
            if run_of_listed(item) in change.runs:
                remove_step_record(item.path)

        append_change(self._directory, change)

    def _apply_and_publish(self, event: HistoryChanged | HistoryChangeRefused) -> None:
        """Apply an outcome to this rank's history, and send it to the agent on rank 0."""
        self._history = history.with_event(self._history, self._context.run, event)
        if self._group.rank == 0:
            agent_channel.send(self._agent, agent_channel.HistoryDecided(event))

    @functools.cached_property
    def _directory(self) -> StoragePath:
        return storage_path(self._context.checkpoint_dir) / self._context.job

    def _read_changes(self) -> list[RecordedChange]:
        return read_changes(self._directory)

    def _retrying(self, work: Callable[[], T]) -> T:
        return call_with_retries(work, self._context.checkpoint_dir)
