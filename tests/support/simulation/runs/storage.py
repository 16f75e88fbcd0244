"""A checkpoint directory.

Its operations are those of `RunRecords` and `commit`, and yield between their accesses.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Generator

import msgspec

from reknit.events import JobSubmitted
from reknit.job.run import terms
from reknit.job.run.terms import RunRecord

MID_COMMIT = "mid-commit"


@dataclasses.dataclass(frozen=True)
class Checkpoint:
    name: str
    number: int
    term: int
    run: str
    lineage: str
    step: int
    controller: object  # The log that really controlled the writer. Only the invariants use it.


class Storage:
    def __init__(self) -> None:
        self.records: dict[int, RunRecord] = {}
        self.ends: dict[int, frozenset[str]] = {}
        self.uncommitted: set[str] = set()
        self._directories = 0
        self.leases: dict[tuple[int, str], terms.LauncherLease] = {}
        self.checkpoints: list[Checkpoint] = []
        self.acknowledged: list[Checkpoint] = []
        self.written_late: list[Checkpoint] = []

    def latest(self) -> RunRecord | None:
        return self.records.get(max(self.records, default=0))

    def latest_of(self, spec: JobSubmitted) -> RunRecord | None:
        own = [
            term
            for term, record in self.records.items()
            if record.run == spec.run and term >= spec.term
        ]
        return self.records.get(max(own, default=0))

    def readable(self) -> list[Checkpoint]:
        found = [
            one
            for one in self.checkpoints
            if not terms.is_late(one.name, self.ends.get(one.term, ()))
        ]
        return sorted(found, key=lambda one: one.number)

    def held_term(self, run: str, event_log: str) -> int | None:
        latest = self.latest()
        if latest is None or not terms.holds_term(latest, run, event_log):
            return None
        return (
            latest.term
            if all(term in self.ends for term in self.records if term < latest.term)
            else None
        )

    def claim(self, spec: JobSubmitted, event_log: str) -> Generator[None, None, bool]:
        if terms.term_status(self.latest(), spec, event_log) == "claimable":
            yield
            self.records.setdefault(
                spec.term, msgspec.structs.replace(RunRecord.of(spec), event_log=event_log)
            )
            yield
        if terms.term_status(self.latest(), spec, event_log) != "held":
            return False
        for term in sorted(self.records.keys() - self.ends.keys() - {spec.term}):
            unfinished = frozenset(self.uncommitted)
            yield
            self.ends.setdefault(term, unfinished)
        return True

    def commit(
        self, spec: JobSubmitted, event_log: str, step: int, controller: object
    ) -> Generator[str | None, None, bool]:
        self._directories += 1
        name = f"checkpoint-{self._directories}"
        self.uncommitted.add(name)
        term = self.held_term(spec.run, event_log)
        if term is None:
            return False
        yield MID_COMMIT
        number = max((one.number for one in self.checkpoints), default=0) + 1
        yield MID_COMMIT
        checkpoint = Checkpoint(
            name, number, term, spec.run, spec.first_run or spec.run, step, controller
        )
        self.checkpoints.append(checkpoint)
        self.uncommitted.remove(name)
        if term in self.ends:
            self.written_late.append(checkpoint)
        yield MID_COMMIT
        if self.held_term(spec.run, event_log) is None:
            return False
        self.acknowledged.append(checkpoint)
        return True

    def keep_only_latest(self, spec: JobSubmitted, event_log: str) -> Generator[None]:
        listed = [one for one in self.readable() if one.lineage == (spec.first_run or spec.run)]
        yield
        if self.held_term(spec.run, event_log) is not None:
            yield
            self.checkpoints = [
                one for one in self.checkpoints if not any(one is old for old in listed[:-1])
            ]
