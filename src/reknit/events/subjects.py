"""NATS subjects of the form `reknit.<job>.<area>.<name>`, and validation of their names.

`narrow` and `without` support three forms of subject *filters*, in which the job may be `*`::

    reknit.j.>              All areas.
    reknit.j.worker.>       One area.
    reknit.j.worker.failed  One kind.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from reknit._utils.errors import UsageError

from . import AREAS, Event, kind_of

ROOT = "reknit"
# The broker republishes each event under `live.<subject>` after storing it.
LIVE = "live"
MAX_NAME = 64
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]*")

# The NATS subject prefix for large events, which keeps them from being sent to every subscriber of
# a job.
DATA = f"{ROOT}-data"

STORED_AREAS = [area for area in AREAS if area != "heartbeat"]
KINDS = [kind_of(event) for event in Event.__subclasses__()]
# The records of the sample ledger, which has its own stream.
LEDGER_KIND = "shards.committed"
LEDGER_SUBJECT = f"{ROOT}.*.{LEDGER_KIND}"
# The periodic events of which the latest one remains in effect, however old it is.
STANDING_KINDS = ("checkpoint.committed", "job.loss_spikes", "shards.planned")
# The events that accumulate in a long run, and whose old instances matter only to reports and
# curves.
PERIODIC_KINDS = (
    *STANDING_KINDS,
    "checkpoint.cleanup_failed",
    "checkpoint.deleted",
    "evaluation.finished",
    "ring.linked",
    "shards.not_finite",
)


def root_of(area: str) -> str:
    """Return the NATS subject prefix for an area."""
    return DATA if area == "results" else ROOT


def narrow(filters: Iterable[str], kinds: Collection[str]) -> list[str]:
    """Return the intersection of `filters` and `kinds`, with one filter for each match.

    For example, `reknit.j.>` and the kind `worker.failed` yield `reknit.j.worker.failed`.
    """
    selected = []
    for subject in filters:
        root, job, pattern = subject.split(".", 2)
        for kind in kinds:
            area = kind.partition(".")[0]
            if root == root_of(area) and pattern in (">", f"{area}.>", kind):
                selected.append(f"{root}.{job}.{kind}")
    return selected


def without(filters: Iterable[str], kinds: Collection[str]) -> list[str]:
    """Return subject filters for what `filters` select, except for the given kinds.

    NATS has no negative filter, so wildcards are expanded as far as necessary. For example,
    `reknit.j.>` without `worker.failed` yields a wildcard for each other stored area, such as
    `reknit.j.job.>`, and a filter for each other kind of `worker`.
    """
    selected = []
    for subject in filters:
        root, job, pattern = subject.split(".", 2)
        if not narrow([subject], kinds):
            selected.append(subject)
        elif pattern == ">":
            areas = [area for area in STORED_AREAS if root_of(area) == root]
            area_filters = [f"{root}.{job}.{area}.>" for area in areas]
            selected += without(area_filters, kinds)
        else:
            remaining_kinds = [kind for kind in KINDS if kind not in kinds]
            selected += narrow([subject], remaining_kinds)
    return selected


# The subjects of the event log. This must follow the definitions of the functions that it calls.
STORED_SUBJECTS = tuple(
    without((f"{root_of(area)}.*.{area}.>" for area in STORED_AREAS), [LEDGER_KIND])
)


def valid_name(name: str, what: str) -> str:
    """Check that a job, node or worker name is valid in a NATS subject, and return it.

    Raises:
        UsageError: If the name is empty, is too long, or has characters other than
            `A-Z a-z 0-9 _ -`.
    """
    if not _NAME.fullmatch(name) or len(name) > MAX_NAME:
        raise UsageError(
            f"{what} {name!r} is not a valid name",
            hint=(
                f"use 1 to {MAX_NAME} characters from A-Z a-z 0-9 _ - and start with a letter or "
                "digit"
            ),
        )
    return name


def subject_of(job: str, event: Event) -> str:
    """Return the NATS subject on which an event of the given job is published."""
    kind = kind_of(event)
    return f"{root_of(kind.partition('.')[0])}.{job}.{kind}"


def heartbeat_subject(job: str, member: str) -> str:
    """Return the NATS subject on which a worker or node publishes its heartbeats."""
    return f"{ROOT}.{job}.heartbeat.{member}"


def service_subject(service: str, endpoint: str) -> str:
    """Return the NATS subject for requests to an endpoint of a service.

    Requests are not stored in the event log.
    """
    return f"{ROOT}-svc.{service}.{endpoint}"


def job_and_area(subject: str) -> tuple[str, str]:
    """Extract the job and the area from a subject like `reknit.<job>.worker.failed`."""
    tokens = subject.removeprefix(f"{LIVE}.").split(".")
    if len(tokens) < 4 or tokens[0] not in (ROOT, DATA):
        raise UsageError(f"{subject!r} is not a reknit event subject")
    return tokens[1], tokens[2]


HISTORY_OUTPUT = "output"  # An agent sends the last lines of its workers.
HISTORY_FLUSH = "flush"  # A launcher waits until the history is stored.


def history_service(job: str) -> str:
    """Return the name of the monitor's service that stores a job's history."""
    return f"history-{job}"
