"""Which alerts people are not notified of, since they are silenced. Pure.

What was raised in silence and is still raised when that ends is told then; what was told is told again when it is over,
silence or not, so that nobody is left with an alert that never ends.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping

from reknit.status.alerts import silenced_until
from reknit.status.status import Key, Status

from .notice import Notice

Muted = Mapping[Key, Notice]  # raised alerts that nobody was notified of


def with_notice(muted: Muted, status: Status, notice: Notice, at: float) -> tuple[Muted, Notice]:
    """An alert was raised or cleared at `at`, by the broker's clock: return whether people are to be notified."""
    alert = notice.alert
    key = (alert.alert, alert.subject)
    others = {k: n for k, n in muted.items() if k != key}
    if alert.state == "cleared":
        return others, dataclasses.replace(notice, silenced=key in muted)
    if silenced_until(status, *key) <= at:
        return others, notice
    return {**others, key: notice}, dataclasses.replace(notice, silenced=True)


def ended(muted: Muted, status: Status, at: float) -> tuple[Muted, tuple[Notice, ...]]:
    """Return those whose silence is over at `at`, by the broker's clock: they are told now."""
    over = {key for key in muted if silenced_until(status, *key) <= at}
    if not over:
        return muted, ()
    due = tuple(dataclasses.replace(muted[key], at=at) for key in muted if key in over)
    return {key: notice for key, notice in muted.items() if key not in over}, due


def raised(status: Status, at: float) -> Iterator[Notice]:
    """What is raised in a job and not silenced at `at`, by the broker's clock."""
    for key, alert in status.alerts.items():
        if silenced_until(status, *key) <= at:
            yield Notice(alert, job=status.job, since=status.raised_at.get(key, at), at=at)
