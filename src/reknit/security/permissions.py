"""The subjects that each role may publish and subscribe to on a secured broker.

Everything that is not listed is denied, including newly added event types. The broker replaces
`{{…}}` templates with each user's public key, name or job.
"""

from __future__ import annotations

from typing import NamedTuple

from reknit.events.subjects import DATA, LIVE, ROOT, root_of, service_subject

JOB_OF_USER = "{{tag(job)}}"
_INBOX = "_INBOX.{{subject()}}.>"
_API = "$JS.API"
_SERVICES = ("membership", "shards", "checkpoint", "monitor")

# The event types that each role may publish, by category and separated by spaces.
_EVENTS = {
    "worker": {
        "checkpoint": "committed failed restored",
        "evaluation": "part finished differs",
        "job": "inexact unverified",
        "reduction": "selected",
        "results": "given",
        "ring": "broken linked recovered repaired",
        "shards": "committed not_finite",
        "work": "reported",
        "worker": "registered failed leasing leaving caught_up finished diverged",
        "world": "refused",  # After a failed redundant computation check.
    },
    # The launcher and CLI commands that use a node's credentials file also have this role.
    "agent": {
        # `reknit.State` commits its checkpoints itself.
        "checkpoint": "requested committed failed",
        "job": "restart history_changed history_refused "
        "requested remembered end imports hosts scaled drain stop chaos milestone resume_checked "
        "last_step loss_spikes numerical_fault usable_sizes",
        "monitor": "silenced",
        "node": "joined ready resizing prepared unhealthy left",
        "reduction": "joined left selected",  # Reduction servers have this role too.
        "work": "requeued",
        "worker": "started dying exited leaving stuck",
    },
    "reader": {},
}


class Permissions(NamedTuple):
    """The subjects that a role may publish to and subscribe to."""

    publish: list[str]
    subscribe: list[str]


def permissions(role: str, job: str) -> Permissions:
    """Return the subjects that a role may publish to and subscribe to.

    Services have access to all jobs.
    """
    if role == "system":
        return Permissions(
            publish=[_INBOX, "$SYS.REQ.SERVER.PING"],
            subscribe=[_INBOX, "$SYS.ACCOUNT.*.DISCONNECT"],
        )

    subscribe = [_INBOX, "$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.*"]
    publish = [
        _INBOX,
        f"{_API}.STREAM.INFO.*",
        f"{_API}.CONSUMER.DELETE.*.*",  # The names of other clients' consumers cannot be guessed.
        f"{_API}.STREAM.NAMES",
        "$JS.FC.>",  # Flow control for push consumers.
    ]
    if role == "service":
        both = [f"{ROOT}.>", service_subject("*", "*"), "$SRV.>"]
        publish += [
            f"{_API}.STREAM.{operation}.*"
            for operation in ("CREATE", "UPDATE", "DELETE", "PURGE", "MSG.GET")
        ]
        publish += [f"{_API}.CONSUMER.{operation}.*.>" for operation in ("CREATE", "MSG.NEXT")]
        return Permissions(
            publish=[*publish, *both, f"{DATA}.>", "_INBOX.>"],
            subscribe=[*subscribe, *both, f"{LIVE}.>"],
        )

    subscribe += [f"{LIVE}.*.{job}.>"]
    # The subject of this request ends with the consumer's filter, which limits reads to `job`.
    publish += [f"{_API}.CONSUMER.CREATE.*.*.*.{job}.>"]
    for area, names in _EVENTS[role].items():
        publish += [f"{root_of(area)}.{job}.{area}.{name}" for name in names.split()]
    heartbeats = f"{ROOT}.{job}.heartbeat."
    if role == "worker":
        return Permissions(publish=[*publish, heartbeats + "{{name()}}"], subscribe=subscribe)

    subscribe += [heartbeats + "*"]
    publish += ["$SRV.PING", *(service_subject(name, "ping") for name in _SERVICES)]
    if role == "reader":
        return Permissions(
            publish=[*publish, service_subject(f"run-{job}", "*")], subscribe=subscribe
        )

    # Allow inboxes instead of NATS `allow_responses`, which lets a client publish anywhere by
    # sending itself a request.
    served = [service_subject(f"{name}-{job}", "*") for name in ("run", "agent", "output")]
    return Permissions(
        publish=[*publish, *served, heartbeats + "{{name()}}", "_INBOX.>"],
        subscribe=[*subscribe, *served],
    )
