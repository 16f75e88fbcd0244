"""Tests broker permissions against a real server, checking both forbidden and allowed
operations.
"""

from __future__ import annotations

import ast
import asyncio
import re
import shutil
from pathlib import Path

import pytest

from harness import clusters
from reknit import events
from reknit._utils import msgpack_codec
from reknit._utils.errors import ControlPlaneUnreachable, StaleWorld, Unauthorized
from reknit.bus.connection import Connection, Forbidden
from reknit.bus.jetstream import JetStreamError, call
from reknit.config.child_process_env import Endpoint
from reknit.deploy.embedded_broker import Broker
from reknit.events import (
    CheckpointCommitted,
    Event,
    JobScaled,
    JobStopRequested,
    StepsCommitted,
    WorkerHeartbeat,
    WorkerLeaving,
    kind_of,
)
from reknit.events.subjects import subject_of
from reknit.security import authority
from reknit.security.key_file import Key, NKey
from reknit.security.permissions import BrokerRole, permissions
from support.buses import joined, numbered, numbers, until
from support.keys import JOB, OTHER, Keys, connected
from support.proxy import Proxy

KINDS = Event.__subclasses__()
USERS = [
    ("any", "worker"),
    ("node", "worker"),
    ("any", "agent"),
    ("node", "agent"),
    ("reader", "reader"),
]
DECISIONS = {
    "job.submitted",
    "job.finished",
    "world.changed",
    "shards.planned",
    "world.targets",
    "lease.granted",
    "checkpoint.committed",
    "node.quarantined",
    "monitor.alert",
}


def user(broker: Broker, key: str, role: str, job: str = JOB) -> Endpoint:
    return Endpoint(url=broker.endpoint.url, key=key).acting_as(role, job, "me")


async def may_publish(connection: Connection, subject: str) -> bool:
    request = asyncio.create_task(connection.request(subject, timeout=30))
    await asyncio.sleep(0)
    await connection.round_trip(30)  # A permission error arrives before this completes.
    request.cancel()
    (outcome,) = await asyncio.gather(request, return_exceptions=True)
    return not isinstance(outcome, Forbidden)


@pytest.mark.parametrize(("key", "role"), USERS)
async def test_role_permissions(broker: Broker, keys: Keys, key: str, role: str) -> None:
    async with joined(broker.endpoint), connected(user(broker, keys[key], role)) as client:
        allowed = {
            kind_of(kind) for kind in KINDS if await may_publish(client, subject_of(JOB, kind))
        }
        # Workers commit checkpoints. In restart mode, their agent publishes the event.
        assert allowed & DECISIONS == ({"checkpoint.committed"} if role != "reader" else set())
        assert (
            bool(allowed)
            == (role != "reader")
            == await may_publish(client, f"reknit.{JOB}.heartbeat.me")
        )
        for kind in ("job.requested", "job.stop", "job.end", "worker.exited", "node.left"):
            assert (kind in allowed) == (role == "agent"), kind
        assert ("shards.committed" in allowed) == (role == "worker")
        for subject in (
            *(subject_of(OTHER, kind) for kind in KINDS),
            *(
                f"$JS.API.STREAM.{operation}.REKNIT"
                for operation in ("DELETE", "PURGE", "UPDATE", "MSG.GET", "MSG.DELETE", "SNAPSHOT")
            ),
            *(
                f"$JS.API.CONSUMER.CREATE.REKNIT.c{rest}"
                for rest in ("", ".>", ".reknit.*.>", f".reknit.{OTHER}.>")
            ),
            *(
                f"$JS.API.{operation}.REKNIT"
                for operation in ("DIRECT.GET", "CONSUMER.LIST", "CONSUMER.NAMES")
            ),
            "$JS.API.STREAM.CREATE.MIRROR",
            "$JS.API.CONSUMER.MSG.NEXT.REKNIT.c",
            f"reknit.{JOB}.heartbeat.another",
            f"reknit.{OTHER}.heartbeat.me",
            f"live.reknit.{JOB}.world.changed",
            f"reknit-svc.output-{OTHER}.node",
            "reknit-svc.monitor.status",
            "$SYS.REQ.ACCOUNT.PING.CONNZ",
        ):
            assert not await may_publish(client, subject), subject
        await client.subscribe(f"live.reknit.{JOB}.>", print)
        theirs = (
            f"live.reknit.{OTHER}.>",
            f"reknit.{OTHER}.>",
            f"reknit-svc.run-{OTHER}.*",
            "reknit-svc.monitor.status",
        )
        for subject in (
            *theirs,
            ">",
            "live.>",
            "live.*.*.>",
            "_INBOX.>",
            "_INBOX.*.>",
            "$JS.>",
            "$SYS.>",
        ):
            with pytest.raises(Forbidden):
                await client.subscribe(subject, print)


def test_permissions_cover_all_events_that_workers_and_agents_create() -> None:
    """An event type that is missing from the permissions would be dropped, but only in secured
    clusters.
    """
    root = Path(__file__).parents[3]
    for file in (
        *root.glob("worker/**/*.py"),
        *root.glob("src/reknit/cli/**/*.py"),
        *root.glob("src/reknit/launcher/**/*.py"),
    ):
        # The ranks of `reknit.State` hand their events to the agent, which publishes them.
        role: BrokerRole = (
            "agent"
            if {"agent", "cli", "launcher", "restart", "state"} & set(file.relative_to(root).parts)
            else "worker"
        )
        # Ring workers publish the reports of their writers.
        role = "worker" if file.name == "writer.py" else role
        text = file.read_text()
        for node in ast.walk(ast.parse(text if "reknit.events" in text else "")):
            kind = (
                getattr(events, getattr(node.func, "id", ""), None)
                if isinstance(node, ast.Call)
                else None
            )
            # These are only local values.
            is_stored = file.name == "restore.py" and kind is events.HistoryChanged
            is_local = is_stored or kind in (events.WorldChanged, events.JobSubmitted)
            if kind in KINDS and not is_local:
                assert subject_of(JOB, kind) in permissions(role, JOB)[0], file


async def test_broker_does_not_keep_the_permissions_of_an_earlier_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(authority, "permissions", lambda *_: (["_INBOX.>"], ["_INBOX.>"]))
        keys = Keys(tmp_path)
    broker = Broker(tmp_path / "broker", secure=keys.directory)
    broker.start()
    try:
        async with connected(user(broker, keys["node"], "worker")) as connection:
            assert await may_publish(connection, subject_of(JOB, events.WorkerRolledBack))
    finally:
        broker.stop()


async def test_client_cannot_escalate_beyond_its_credentials(broker, keys, monkeypatch) -> None:
    monkeypatch.setattr(Key, "check", lambda *_: "")
    for job in (OTHER, "*", ">"):
        async with connected(user(broker, keys["node"], "agent", job)) as client:
            assert not await may_publish(client, f"reknit.{OTHER}.job.stop")
    issue = NKey.issue
    monkeypatch.setattr(
        NKey, "issue", lambda *args, **claims: issue(*args, **claims, pub={"allow": [">"]})
    )
    with pytest.raises(Unauthorized):
        async with connected(user(broker, keys["node"], "agent")):
            pass


async def test_consumer_cannot_read_other_jobs_or_republish_events(
    broker: Broker, keys: Keys
) -> None:
    own = f"reknit.{JOB}.>"
    async with (
        joined(broker.endpoint) as bus,
        connected(user(broker, keys["reader"], "reader")) as client,
    ):

        async def create(**config: object) -> None:
            body = {
                "stream_name": bus.event_log_id,
                "config": {"name": "c", "ack_policy": "none", **config},
            }
            await call(client, f"CONSUMER.CREATE.{bus.event_log_id}.c.{own}", body)

        for config in (
            {},
            {"filter_subject": f"reknit.{OTHER}.>"},
            {"filter_subjects": [own, f"reknit.{OTHER}.>"]},
            {"filter_subject": own, "filter_subjects": [f"reknit.{OTHER}.>"]},
            {"filter_subject": own, "deliver_subject": f"reknit.{JOB}.job.stop"},
        ):
            with pytest.raises(JetStreamError):
                await create(**config)
        await create(filter_subject=own)


async def test_client_cannot_publish_through_reply_subjects_or_headers(
    broker: Broker, keys: Keys
) -> None:
    """NATS checks permissions on a message's subject, but not on its reply subject or headers."""
    received, payloads, heartbeat_senders = [], [], []

    async def handler(payload: bytes) -> bytes:
        payloads.append(payload)
        return b"{}"

    async with (
        joined(broker.endpoint) as bus,
        connected(user(broker, keys["node"], "agent")) as client,
    ):
        await bus.serve("monitor", "ping", handler)
        await bus.follow(received.append)
        await bus.subscribe_heartbeats(
            lambda _, heartbeat: heartbeat_senders.append(heartbeat.worker)
        )
        await bus.publish(OTHER, numbered(1))
        await client.publish(
            "reknit-svc.monitor.ping", b"purge", reply=f"$JS.API.STREAM.DELETE.{bus.event_log_id}"
        )
        await client.request("reknit-svc.monitor.ping", b"plain", timeout=30)
        assert payloads == [b"plain"]

        for name in ("another", "me"):
            heartbeat = WorkerHeartbeat(
                worker=name, incarnation=1, generation=1, step=1, committed=1
            )
            await client.publish(f"reknit.{JOB}.heartbeat.me", msgpack_codec.encode(heartbeat))
        await until(lambda: "me" in heartbeat_senders)
        assert heartbeat_senders == ["me"]

        theirs, own, live = (
            f"reknit.{OTHER}.job.scaled",
            f"reknit.{JOB}.node.left",
            f"live.reknit.{JOB}.job.stop",
        )
        await client.publish("$JS.API.STREAM.INFO.REKNIT", reply=theirs)
        await until(lambda: bus.unreadable[theirs])
        assert (await bus.last(OTHER, JobScaled)).event == numbered(1)

        headers = {"Nats-Subject": theirs, "Nats-Sequence": "99", "Nats-Last-Sequence": "0"}
        await client.request(own, msgpack_codec.encode(numbered(666)), headers=headers, timeout=30)
        await client.subscribe(live, payloads.append)
        config = {"name": "c", "ack_policy": "none", "filter_subject": own, "deliver_subject": live}
        await call(
            client,
            f"CONSUMER.CREATE.{bus.event_log_id}.c.{own}",
            {"stream_name": bus.event_log_id, "config": config},
        )
        await until(lambda: len(payloads) == 2)
        last = await bus.publish(OTHER, numbered(2))
        await until(lambda: len(received) > 1)
        assert (numbers(received), bus._event_log.last_seen_seq) == ([1, 2], last)


async def test_node_reads_an_abridged_log_that_only_a_service_can_purge(
    broker: Broker, keys: Keys, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reknit.bus.backlog.RECENT_MESSAGES", 1)
    checkpoints = [CheckpointCommitted("c", step, "path", 1, 1.0) for step in range(3)]
    records = [StepsCommitted("r", step, step, 1, (), 1) for step in range(3)]
    async with (
        joined(broker.endpoint) as bus,
        joined(user(broker, keys["node"], "agent")) as client,
    ):
        for event in (numbered(1), *checkpoints, *records, numbered(2)):
            last = await bus.publish(JOB, event)
        received = []
        await client.follow(received.append, job=JOB, abridged=True)
        assert [one.event for one in received] == [
            numbered(1),
            checkpoints[-1],
            records[-1],
            numbered(2),
        ]
        with pytest.raises(Unauthorized):
            await client.delete_events(JOB, last, client.event_log_id)
        await bus.delete_events(JOB, last, bus.event_log_id)
        await bus.delete_records(JOB, len(records))
        assert await client.backlog(job=JOB) == []


async def test_node_and_service_read_same_event_log(broker: Broker, keys: Keys) -> None:
    async with (
        joined(broker.endpoint) as bus,
        joined(user(broker, keys["node"], "agent")) as client,
    ):
        assert await client.last(JOB, JobScaled) is None
        first = await client.publish(JOB, numbered(1), id="a", expect_last=0)
        for _ in range(12):  # Exceed the broker's flow control window.
            await bus._connection.request(f"reknit.{JOB}.ring.broken", bytes(1 << 20), timeout=30)
        for job in (JOB, OTHER):
            for event in (
                numbered(2),
                WorkerLeaving(worker="w", incarnation=1),
                JobStopRequested(),
            ):
                await bus.publish(job, event)
        for areas in (None, ["job"], ["node", "worker"], ["job", "results"]):
            assert (
                await client.backlog(job=JOB, areas=areas)
                == await bus.backlog(job=JOB, areas=areas)
                != []
            )
        assert (await client.last(JOB, JobScaled)).event == numbered(2)
        assert await client.publish(JOB, numbered(1), id="a", expect_last=0) == first
        with pytest.raises(StaleWorld):
            await client.publish(JOB, numbered(3), expect_last=first)


async def test_node_finds_the_log_that_a_new_service_has_created(
    broker: Broker, keys: Keys
) -> None:
    async with joined(broker.endpoint):
        pass
    async with joined(user(broker, keys["node"], "agent")) as client:
        lost = asyncio.Event()
        client.add_new_log_callback(lost.set)
        before = await client.publish(JOB, numbered(1))
        broker.kill()
        shutil.rmtree(broker.store / "jetstream")
        async with joined(broker.start()):
            await until(lost.is_set)
            assert await client.publish(JOB, numbered(2)) == before


async def test_node_keeps_rejecting_an_outdated_log_after_it_has_grown(
    broker: Broker, keys: Keys
) -> None:
    async with (
        joined(broker.endpoint) as service,
        joined(user(broker, keys["node"], "agent")) as client,
    ):
        client._event_log.last_seen_seq = await service.publish(JOB, numbered(0)) + 1
        for number in (1, 2):
            with pytest.raises(ControlPlaneUnreachable, match="lacks acknowledged events"):
                await client._event_log.find_end(deadline=0.0)
            await service.publish(JOB, numbered(number))


async def test_event_log_survives_enabling_and_disabling_security(
    keys: Keys, tmp_path: Path
) -> None:
    for number, secure in enumerate((None, keys.directory, None), 1):
        broker = Broker(tmp_path / "store", secure=secure, die_with_parent=True)
        try:
            async with joined(broker.start()) as bus:
                await bus.publish(JOB, numbered(number))
                assert numbers(await bus.backlog()) == list(range(1, number + 1))
        finally:
            broker.stop()


async def test_key_rotation_disconnects_client_until_it_has_new_credentials(
    broker, keys, tmp_path
) -> None:
    copy = shutil.copy(keys["node"], tmp_path / "copy.json")
    async with joined(broker.endpoint), joined(user(broker, str(copy), "agent")) as late:
        with authority.editing(keys.directory) as changed:
            changed.rotate()
            changed.finish()
        broker.reload()
        await until(lambda: not late.connected)
        late.post(JOB, numbered(1))
        shutil.copy(keys["node"], copy)
        assert await late.flush(60)
        assert numbers(await late.backlog(job=JOB)) == [1]


@pytest.mark.slow
async def test_client_disconnects_from_unresponsive_broker_without_tls_shutdown(
    broker: Broker, keys: Keys
) -> None:
    async with (
        Proxy(broker._port) as proxy,
        connected(Endpoint(url=f"nats://127.0.0.1:{proxy.port}", key=keys["any"])) as client,
    ):
        proxy.drop_replies = True
        await until(lambda: not client.connected)
        proxy.drop_replies = False
        await until(lambda: client.connected)


@pytest.mark.slow
async def test_documented_setup_works_on_external_three_server_cluster(
    keys: Keys, tmp_path: Path, monkeypatch
) -> None:
    shutil.copytree(keys.directory / "broker", tmp_path, dirs_exist_ok=True)
    text = re.sub(
        r"(?s)\naccounts \{.*system_account: SYS",
        "\ninclude security.conf",
        clusters.CONFIG.read_text(),
    )
    (tmp_path / "all.conf").write_text(text)
    monkeypatch.setattr(clusters, "CONFIG", tmp_path / "all.conf")
    monkeypatch.chdir(tmp_path)
    with clusters.Cluster(tmp_path) as cluster:
        service = Endpoint(url=cluster.endpoint.url, key=keys["control"], replicas=3)
        async with (
            joined(service, timeout=60),
            joined(user(cluster, keys["node"], "agent"), timeout=60) as client,
        ):
            received = []
            await client.follow(received.append, job=JOB, areas=["job", "world"])
            await client.publish(JOB, numbered(1), timeout=60)
            cluster.kill(cluster.names.index(client._connection.server["server_name"]))
            await client.publish(JOB, numbered(2), timeout=60)
            await until(lambda: numbers(received) == [1, 2], timeout=90)
            assert (await client.last(JOB, JobScaled, 60)).event == numbered(2)
