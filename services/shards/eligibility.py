"""Selects the members that may be assigned micro-batches."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from reknit.events import Member, WorldChanged

from .state import Key, key_of


@dataclasses.dataclass(frozen=True, slots=True)
class EligibleWorkers:
    """The workers that may be assigned micro-batches."""

    workers: tuple[str, ...]  # In ring order. Empty only if there are no members.
    is_fallback: bool = False  # Whether no worker qualified, so that a fallback group was chosen.
    notes: tuple[str, ...] = ()  # Explanations of why the other members get no slots.


def select_eligible_workers(
    world: WorldChanged, synced: frozenset[Key], leaving: frozenset[Key]
) -> EligibleWorkers:
    """Choose the workers for micro-batches: active workers that are synced and not leaving.

    If no worker qualifies, the fallbacks are synced spares, then leaving workers, then syncing
    workers.
    """

    def departing(member: Member) -> bool:
        return key_of(member) in leaving or member.worker in world.leaving

    synced_members = [member for member in world.members if key_of(member) in synced]
    staying = [member for member in synced_members if not departing(member)]
    active = [member for member in staying if member.role == "active"]

    best_group = active or staying or synced_members or list(world.members)
    workers = tuple(member.worker for member in best_group)

    chosen = frozenset(workers)
    excluded = [member for member in world.members if member.worker not in chosen]
    departing_keys = frozenset(key_of(member) for member in excluded if departing(member))
    return EligibleWorkers(
        workers, is_fallback=not active, notes=_describe_excluded(excluded, synced, departing_keys)
    )


def _describe_excluded(
    excluded: Sequence[Member], synced: frozenset[Key], departing: frozenset[Key]
) -> tuple[str, ...]:
    by_status: dict[str, list[str]] = {"syncing": [], "leaving": [], "spare": []}
    for member in excluded:
        if key_of(member) not in synced:
            by_status["syncing"].append(member.worker)
        elif key_of(member) in departing:
            by_status["leaving"].append(member.worker)
        elif member.role == "spare":
            by_status["spare"].append(member.worker)

    notes = []
    for status, names in by_status.items():
        if names:
            verb = "is" if len(names) == 1 else "are"
            notes.append(f"{', '.join(names)} {verb} {status}")
    return tuple(notes)
