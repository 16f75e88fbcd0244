"""What each role may publish and hear at a secured broker. What is not listed is forbidden, a new event too. Pure.

`{{…}}` is filled in by the broker for each user: its public key, its name, its job.
"""

from __future__ import annotations

from reknit.events.subjects import DATA, LIVE, ROOT, STREAM, root_of, service_subject

JOB_OF_USER = "{{tag(job)}}"
_INBOX = "_INBOX.{{subject()}}.>"
_API = "$JS.API"
_SERVICES = ("membership", "membership-standby", "shards", "checkpoint", "monitor")

_EVENTS = {
    "worker": {
        "checkpoint": "written held failed restored trainer_save",
        "evaluation": "part finished differs",
        "job": "inexact doubted",
        "results": "given",
        "ring": "broken linked recovered repaired",
        "shards": "committed order not_finite",
        "work": "reported",
        "worker": "registered failed leasing leaving caught_up finished diverged",
        "world": "refused",  # after an audit
    },
    # Also the launcher, and the commands of whoever has the node's key.
    "agent": {
        "checkpoint": "requested committed failed",  # `reknit.State` commits its checkpoints itself.
        "job": "submitted mode imports hosts scaled drain stop chaos finished",
        "monitor": "silenced",
        "node": "joined ready left",
        "work": "requeued",
        # worlds and their members: agents put them back on a log that was lost
        "worker": "started dying exited leaving stuck registered caught_up",
        "world": "changed",
    },
    "reader": {},
}


def permissions(role: str, job: str) -> tuple[list[str], list[str]]:
    """Return the subjects that a role may publish to, and those that it may subscribe to; services have all jobs."""
    if role == "system":
        return [_INBOX, "$SYS.REQ.SERVER.PING"], [_INBOX, "$SYS.ACCOUNT.*.DISCONNECT"]
    hear = [_INBOX, f"$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.{STREAM}"]
    say = [_INBOX, f"{_API}.STREAM.INFO.{STREAM}", f"{_API}.CONSUMER.DELETE.{STREAM}.*"]  # names cannot be guessed
    say += ["$JS.FC.>"]  # flow control of a push consumer
    if role == "service":
        both = [f"{ROOT}.>", service_subject("*", "*"), "$SRV.>"]
        say += [f"{_API}.STREAM.{verb}.{STREAM}" for verb in ("CREATE", "UPDATE", "PURGE", "MSG.GET")]
        say += [f"{_API}.CONSUMER.{verb}.{STREAM}.>" for verb in ("CREATE", "MSG.NEXT")]
        return [*say, *both, f"{DATA}.>", "_INBOX.>"], [*hear, *both, f"{LIVE}.>"]
    hear += [f"{LIVE}.*.{job}.>"]
    say += [f"{_API}.CONSUMER.CREATE.{STREAM}.*.*.{job}.>"]  # the broker sees to it that this is the consumer's filter
    say += [f"{root_of(area)}.{job}.{area}.{what}" for area, kinds in _EVENTS[role].items() for what in kinds.split()]
    beats, lift = f"{ROOT}.{job}.heartbeat.", service_subject("log", "lift")
    if role == "worker":
        return [*say, beats + "{{name()}}", lift], hear
    hear += [beats + "*"]
    say += ["$SRV.PING", *(service_subject(name, "ping") for name in _SERVICES)]
    if role == "reader":
        return [*say, service_subject(f"run-{job}", "*")], hear
    # Answers go to inboxes, not by NATS' `allow_responses`: with that, who asks himself may publish anywhere.
    served = [service_subject(f"{name}-{job}", "*") for name in ("run", "agent", "output")]
    return [*say, *served, beats + "{{name()}}", lift, "_INBOX.>"], [*hear, *served]
