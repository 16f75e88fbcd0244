"""The subjects that each role may publish and subscribe to on a secured broker.

Everything that is not listed is denied, including newly added event types. The broker replaces
`{{…}}` templates with each user's public key, name or job. In a subject, `*` matches one token,
and `>` matches all remaining tokens.
"""

from __future__ import annotations

from typing import Literal

from reknit.events.subjects import (
    DATA,
    LIVE,
    ROOT,
    heartbeat_subject,
    history_service,
    root_of,
    service_subject,
)

BrokerRole = Literal["system", "service", "worker", "reader", "agent"]

JOB_OF_USER = "{{tag(job)}}"
# A client receives replies in its inbox, whose subjects contain the client's public key.
_OWN_INBOX = "_INBOX.{{subject()}}.>"
# A role that replies to requests may publish to every inbox. The alternative, `allow_responses`,
# would let a client publish anywhere by sending itself a request.
_ALL_INBOXES = "_INBOX.>"
_NAME_OF_USER = "{{name()}}"
_SERVICES = ("membership", "shards", "checkpoint", "monitor")

# The event types that a role may publish, by category.
_WORKER_EVENTS = {
    "checkpoint": ("committed", "failed", "restored"),
    "evaluation": ("finished",),
    "job": ("inexact", "output", "restore_failed", "unverified"),
    "reduction": ("selected",),
    "results": ("given",),
    "ring": ("broken", "linked", "recovered"),
    "shards": ("committed", "not_finite"),
    "work": ("reported",),
    "worker": (
        "setup",
        "registered",
        "failed",
        "leasing",
        "leaving",
        "caught_up",
        "finished",
        "diverged",
        "rolled_back",
    ),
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
        "output",
        "restore_failed",
        "resume_checked",
        "last_step",
        "loss_spikes",
        "numerical_fault",
        "usable_sizes",
    ),
    "node": ("joined", "hosting", "ready", "resizing", "prepared", "unhealthy", "left"),
    "reduction": ("joined", "left"),
    "work": ("requeued",),
    "worker": ("started", "dying", "exited", "leaving", "stuck"),
}


def permissions(role: BrokerRole, job: str) -> tuple[list[str], list[str]]:
    """Return the subjects that a role may publish to, and those that it may subscribe to."""
    if role == "system":
        return [_OWN_INBOX, "$SYS.REQ.SERVER.PING"], [_OWN_INBOX, "$SYS.ACCOUNT.*.DISCONNECT"]

    # Reading a stream requires these subjects.
    subscribe = [_OWN_INBOX, "$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.*"]
    publish = [
        _OWN_INBOX,
        "$JS.API.STREAM.INFO.*",
        "$JS.API.STREAM.NAMES",
        "$JS.API.CONSUMER.DELETE.*.*",  # The names of other clients' consumers cannot be guessed.
        "$JS.FC.>",  # Flow control for push consumers.
    ]
    if role == "service":  # It manages the streams, and exchanges the messages of all jobs.
        messages = [f"{ROOT}.>", service_subject("*", "*"), "$SRV.>"]
        operations = ("CREATE", "UPDATE", "DELETE", "PURGE", "MSG.GET")
        publish += [f"$JS.API.STREAM.{operation}.*" for operation in operations]
        publish += ["$JS.API.CONSUMER.CREATE.*.>", "$JS.API.CONSUMER.MSG.NEXT.*.>"]
        publish += [*messages, f"{DATA}.>", _ALL_INBOXES]
        return publish, [*subscribe, *messages, f"{LIVE}.>"]

    # The subject is `CONSUMER.CREATE.<stream>.<consumer>.<filter>`. Requiring a filter of the form
    # `<root>.<job>.>` limits the consumer to one job.
    publish.append(f"$JS.API.CONSUMER.CREATE.*.*.*.{job}.>")
    subscribe.append(f"{LIVE}.*.{job}.>")
    if role in ("worker", "agent"):
        events = _WORKER_EVENTS if role == "worker" else _AGENT_EVENTS
        for area, names in events.items():
            publish += [f"{root_of(area)}.{job}.{area}.{name}" for name in names]
        publish.append(heartbeat_subject(job, _NAME_OF_USER))
    launchers = service_subject(f"run-{job}", "*")
    if role in ("reader", "agent"):
        publish += ["$SRV.PING", launchers, *(service_subject(name, "ping") for name in _SERVICES)]
        subscribe.append(heartbeat_subject(job, "*"))
    if role == "agent":
        # Launchers, reduction servers and commands with a node's credentials also have this role.
        agents = [service_subject(f"{name}-{job}", "*") for name in ("agent", "output")]
        publish += [*agents, service_subject(history_service(job), "*"), _ALL_INBOXES]
        subscribe += [*agents, launchers]
    return publish, subscribe
