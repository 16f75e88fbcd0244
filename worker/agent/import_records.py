"""Collects what the script imports, from the local workers and from other nodes.

A *standby* is a process that repeats these imports in advance, so that a restart is fast. Some
imports are valid only for the rank that recorded them::

    import numpy

    os.environ["CUDA_VISIBLE_DEVICES"] = os.environ["LOCAL_RANK"]
    import transformers

A standby with the same `StandbyRole` may repeat both imports, with the recorded environment. For
any other role, `record.for_any_rank` keeps only the imports before the assignment.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterable, Mapping

from reknit.worker.process.preloading import record
from reknit.worker.process.preloading.record import ImportRecord


@dataclasses.dataclass(frozen=True, slots=True)
class StandbyRole:
    """The rank-specific settings that a package could read during its import.

    Attributes:
        environment: The variables of a rank.
        device: The device of a ring worker.
        cpus: The CPUs of `--numa-binding`.
    """

    environment: Mapping[str, str] = dataclasses.field(default_factory=dict)
    device: int = 0
    cpus: tuple[int, ...] = ()


@dataclasses.dataclass(slots=True)
class Recording:
    """The imports of one worker's script, which grow until the script has started up."""

    role: StandbyRole
    record: ImportRecord
    has_started_up: bool = False


class ImportRecords:
    """The known imports of one version of the script.

    Call `start_recording` when a local worker starts the script, and update the returned
    `Recording` with the worker's reports. Call `adopt` for each record in the event log. To discard
    outdated imports, create a new instance.
    """

    def __init__(self) -> None:
        self._recordings: dict[str, Recording] = {}  # By local worker.
        # The intersection of all records that were passed to `adopt`.
        self._published_record: ImportRecord | None = None
        # The latest result of `common`, and the records from which it was computed.
        self._common_cache: ImportRecord | None = None
        self._common_cache_key: list[ImportRecord | None] = []

    @property
    def has_local_recordings(self) -> bool:
        """Whether a worker of this node has started the script."""
        return bool(self._recordings)

    def start_recording(self, worker: str, role: StandbyRole) -> Recording:
        """Return a new recording for a worker, which starts with the imports known so far."""
        recording = Recording(role, self.record_for(worker, role))
        self._recordings[worker] = recording
        return recording

    def have_started_up(self, workers: Iterable[str]) -> bool:
        """Return whether the scripts of all these recorded workers have finished their imports."""
        return all(self._recordings[worker].has_started_up for worker in workers)

    def adopt(self, published: ImportRecord) -> None:
        """Include a record that a node has published."""
        if self._published_record is None:
            self._published_record = published
        else:
            self._published_record = record.common(self._published_record, published)

    def common(self) -> ImportRecord | None:
        """Return what all ranks import, or None if there is no record yet.

        The agent needs it several times per second, so the result is cached.
        """
        if self._published_record is None and not self._recordings:
            return None
        sources = [
            self._published_record,
            *(recording.record for recording in self._recordings.values()),
        ]
        if sources != self._common_cache_key:
            records = [
                record.for_any_rank(recording.record) for recording in self._recordings.values()
            ]
            if self._published_record is not None:
                records.append(self._published_record)
            self._common_cache = functools.reduce(record.common, records)
            self._common_cache_key = sources
        return self._common_cache

    def record_for(self, worker: str, role: StandbyRole) -> ImportRecord:
        """Return the imports that a worker's next process may perform in advance.

        The worker's own recording takes precedence, because only it can include rank-specific
        imports. A new worker uses the published record, or else the recording of a local worker
        that has finished its imports. The result is empty if no such source exists.
        """
        if worker in self._recordings:
            recording = self._recordings[worker]
            if recording.role == role:
                return recording.record
            return record.for_any_rank(recording.record)
        if self._published_record is not None:
            return self._published_record
        for recording in self._recordings.values():
            if recording.has_started_up:
                return record.for_any_rank(recording.record)
        return ImportRecord()
