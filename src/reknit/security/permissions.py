"""The subjects that each role may publish and subscribe to on a secured broker.

Everything that is not listed is denied, including newly added event types. The broker replaces
`{{…}}` templates with each user's public key, name or job. In a subject, `*` matches one token,
and `>` matches all remaining tokens.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

from reknit.events.subjects import DATA, LIVE, ROOT, root_of, service_subject

BrokerRole = Literal["system", "service", "worker", "reader", "agent"]

JOB_OF_USER = "{{tag(job)}}"
# A client receives replies in its inbox, whose subjects contain the client's public key.
_OWN_INBOX = "_INBOX.{{subject()}}.>"
# A role that replies to requests may publish to every inbox. The alternative, `allow_responses`,
# would let a client publish anywhere by sending itself a request.
_ALL_INBOXES = "_INBOX.>"
_NAME_OF_USER = "{{name()}}"
_API = "$JS.API"
_SERVICES = ("membership", "shards", "checkpoint", "monitor")

# Every role except `system` needs these subjects to read JetStream streams.
_STREAM_SUBSCRIBE = [_OWN_INBOX, "$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.*"]
_STREAM_PUBLISH = [
    _OWN_INBOX,
    f"{_API}.STREAM.INFO.*",
    f"{_API}.CONSUMER.DELETE.*.*",  # The names of other clients' consumers cannot be guessed.
    f"{_API}.STREAM.NAMES",
    "$JS.FC.>",  # Flow control for push consumers.
]

# The event types that a role may publish, by category.
_WORKER_EVENTS = {
    "checkpoint": ("committed", "failed", "restored"),
    "evaluation": ("finished",),
    "job": ("inexact", "unverified"),
    "reduction": ("selected",),
    "results": ("given",),
    "ring": ("broken", "linked", "recovered"),
    "shards": ("committed", "not_finite"),
    "work": ("reported",),
    "worker": ("registered", "failed", "leasing", "leaving", "caught_up", "finished", "diverged"),
    "world": ("refused",),  # After a failed redundant computation check.
}
_AGENT_EVENTS = {
    "checkpoint": ("requested", "committed", "failed"),  # `reknit.State` commits by itself.
    "job": (
        "restart",
        "history_changed",
        "history_refused",
        "requested",
        "remembered",
        "end",
        "imports",
        "hosts",
        "scaled",
        "drain",
        "stop",
        "chaos",
        "milestone",
        "resume_checked",
        "last_step",
        "loss_spikes",
        "numerical_fault",
        "usable_sizes",
    ),
    "node": ("joined", "ready", "resizing", "prepared", "unhealthy", "left"),
    "reduction": ("joined", "left"),
    "work": ("requeued",),
    "worker": ("started", "dying", "exited", "leaving", "stuck"),
}


class Permissions(NamedTuple):
    """The subjects that a role may publish to and subscribe to."""

    publish: list[str]
    subscribe: list[str]


def permissions(role: BrokerRole, job: str) -> Permissions:
    """Return the subjects that a role may publish to and subscribe to.

    The roles `system` and `service` are not limited to `job`.

    Raises:
        ValueError: If the role is unknown.
    """
    match role:
        case "system":
            return _system()
        case "service":
            return _service()
        case "worker":
            return _worker(job)
        case "reader":
            return _reader(job)
        case "agent":
            return _agent(job)
        case _:
            raise ValueError(f"unknown role {role!r}")


def _system() -> Permissions:
    """Allow a client to ping the servers, and to observe disconnections."""
    return Permissions(
        publish=[_OWN_INBOX, "$SYS.REQ.SERVER.PING"],
        subscribe=[_OWN_INBOX, "$SYS.ACCOUNT.*.DISCONNECT"],
    )


def _service() -> Permissions:
    """Allow a service to manage the streams, and to exchange the messages of all jobs."""
    messages = [f"{ROOT}.>", service_subject("*", "*"), "$SRV.>"]
    streams = [
        f"{_API}.STREAM.{operation}.*"
        for operation in ("CREATE", "UPDATE", "DELETE", "PURGE", "MSG.GET")
    ]
    consumers = [f"{_API}.CONSUMER.{operation}.*.>" for operation in ("CREATE", "MSG.NEXT")]
    return Permissions(
        publish=[*_STREAM_PUBLISH, *streams, *consumers, *messages, f"{DATA}.>", _ALL_INBOXES],
        subscribe=[*_STREAM_SUBSCRIBE, *messages, f"{LIVE}.>"],
    )


def _worker(job: str) -> Permissions:
    """Allow a worker to read its job's events, and to publish its events and heartbeats."""
    reading = _read_events(job)
    return Permissions(
        publish=[
            *reading.publish,
            *_event_subjects(job, _WORKER_EVENTS),
            _heartbeats(job, _NAME_OF_USER),
        ],
        subscribe=reading.subscribe,
    )


def _reader(job: str) -> Permissions:
    """Allow a client to observe a job, and to ping its launchers and the services."""
    reading = _read_events(job)
    return Permissions(
        publish=[*reading.publish, *_service_pings(), service_subject(f"run-{job}", "*")],
        subscribe=[*reading.subscribe, _heartbeats(job, "*")],
    )


def _agent(job: str) -> Permissions:
    """Allow a node to observe and control its job, and to serve requests about it.

    Launchers, reduction servers and CLI commands with a node's credentials also have this role.
    """
    reading = _read_events(job)
    served = [service_subject(f"{name}-{job}", "*") for name in ("run", "agent", "output")]
    return Permissions(
        publish=[
            *reading.publish,
            *_event_subjects(job, _AGENT_EVENTS),
            *_service_pings(),
            *served,
            _heartbeats(job, _NAME_OF_USER),
            _ALL_INBOXES,
        ],
        subscribe=[*reading.subscribe, _heartbeats(job, "*"), *served],
    )


def _read_events(job: str) -> Permissions:
    # The subject is `CONSUMER.CREATE.<stream>.<consumer>.<filter>`. Requiring a filter of the form
    # `<root>.<job>.>` limits the consumer to one job.
    create_consumer = f"{_API}.CONSUMER.CREATE.*.*.*.{job}.>"
    return Permissions(
        publish=[*_STREAM_PUBLISH, create_consumer],
        subscribe=[*_STREAM_SUBSCRIBE, f"{LIVE}.*.{job}.>"],
    )


def _event_subjects(job: str, events: Mapping[str, tuple[str, ...]]) -> list[str]:
    return [f"{root_of(area)}.{job}.{area}.{name}" for area in events for name in events[area]]


def _heartbeats(job: str, member: str) -> str:
    return f"{ROOT}.{job}.heartbeat.{member}"


def _service_pings() -> list[str]:
    return ["$SRV.PING", *(service_subject(name, "ping") for name in _SERVICES)]
