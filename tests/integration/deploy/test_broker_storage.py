"""Tests for a broker whose store and TMPDIR are on different file systems. nats-server judges each
copy.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import nats
import pytest

from harness.waiting import until
from reknit.bus.bus import Bus
from reknit.bus.streams import EVENT_LOG, LEDGER, StreamSpec
from reknit.deploy._nats_server_compat import has_known_layout, log_files
from reknit.deploy.broker_storage import LogCopy
from reknit.deploy.embedded_broker import Broker
from reknit.events import Alert
from support.buses import joined, numbered

Start = Callable[[], Broker]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Return a function that starts a new broker, always with the same store."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    brokers = []
    with tempfile.TemporaryDirectory(dir="/dev/shm") as store:
        if Path(store).stat().st_dev == tmp_path.stat().st_dev:
            pytest.skip("the test needs two file systems")

        def start_broker() -> Broker:
            brokers.append(Broker(Path(store)))
            brokers[-1].start()
            return brokers[-1]

        yield start_broker
        for broker in brokers:
            broker.kill()


async def publish(broker: Broker, subjects: str = "", size: int = 8) -> str:
    """Publish one event for each character, and return the characters of all stored events."""
    bus = await Bus.connect(broker.endpoint, source="test")
    try:
        for subject in subjects:
            reason = os.urandom(size).hex()
            await bus.publish(
                "j",
                Alert(alert="a", subject=subject, state="raised", severity="info", reason=reason),
            )
        return "".join(received.event.subject for received in await bus.backlog())
    finally:
        await bus.close()


async def test_stopped_broker_leaves_all_events_in_the_store(start: Start, tmp_path: Path) -> None:
    for subjects in ("ab", "cd"):
        broker = start()
        assert broker.storage.directory.parent == tmp_path
        await publish(broker, subjects)
        assert broker.stop() is None
        assert not list(tmp_path.iterdir())
    assert await publish(start()) == "abcd"


async def test_deleted_events_stay_deleted_in_the_copy(start: Start) -> None:
    broker = start()
    await publish(broker, "abc")
    for through, remaining in ((2, "c"), (3, "")):
        async with joined(broker.endpoint) as bus:
            await bus.delete_events("j", through, bus.event_log_id)
        assert broker.stop() is None
        broker = start()
        assert await publish(broker) == remaining
    async with joined(broker.endpoint) as bus:
        assert await bus.publish("j", numbered(0)) == 4


async def test_broker_continues_with_the_working_directory_of_a_killed_one(start: Start) -> None:
    broker = start()
    await publish(broker, "ab")
    broker.kill()
    assert await publish(start()) == "ab"


async def test_broker_uses_the_store_when_the_working_directory_lacks_a_block(start: Start) -> None:
    broker = start()
    await publish(broker, "ab")
    with contextlib.closing(LogCopy(broker.storage.directory, broker.store)) as copy:
        copy.update()
    broker.kill()
    (block,) = broker.storage.directory.rglob("REKNIT-[0-9a-f]*/msgs/*.blk")
    block.unlink()
    assert await publish(start()) == "ab"


@pytest.mark.slow
async def test_interrupted_copy_of_a_running_broker_holds_the_earlier_events(start: Start) -> None:
    broker = start()
    copy = LogCopy(broker.storage.directory, broker.store)
    for subjects in ("abcd", "efgh", "ijk"):
        await publish(broker, subjects, size=900_000)
        copy.update()
    broker.kill()
    shutil.rmtree(broker.storage.directory / "jetstream")
    copy.update()
    copy.close()
    assert copy.has_lost_source
    _first, *_, last = sorted(broker.store.rglob("REKNIT-[0-9a-f]*/msgs/*.blk"))
    os.truncate(last, last.stat().st_size - 100)
    assert await publish(start(), "z") == "abcdefghijz"


async def test_store_is_consistent_when_brokers_alternate_between_the_directories(
    start: Start, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A broker that works in the store leaves an index there, which the copies do not update."""
    for subject in "abcde":
        broker = start()
        await publish(broker, subject)
        is_local = broker.storage.directory != broker.store
        broker.stop()
        monkeypatch.setattr(tempfile, "tempdir", str(broker.store if is_local else tmp_path))
    assert await publish(start()) == "abcde"


@pytest.mark.parametrize("pattern", ["reknit-broker-*", "jetstream", "*.*", "meta.*", "*.blk"])
async def test_cleanup_of_tmpdir_loses_no_event(start: Start, tmp_path: Path, pattern: str) -> None:
    broker = start()
    await publish(broker, "ab")
    broker.storage.maintain()
    until((broker.store / "reserve").exists, "the first copy has ended")
    await publish(broker, "c")
    for path in list(tmp_path.rglob(pattern)):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()

    def needs_restart() -> bool:
        broker.storage.maintain()
        failure = broker.check_storage()
        return failure is not None and failure.has_lost_files

    until(needs_restart, "the broker notices the cleanup")
    assert broker.stop() is None
    broker.start()
    assert broker.check_storage() is None
    await publish(broker, "d")
    assert broker.stop() is None
    assert not list(tmp_path.iterdir())
    assert await publish(start()) == "abcd"


@pytest.mark.parametrize("stream", [EVENT_LOG, LEDGER], ids=["events", "ledger"])
async def test_stream_that_is_replaced_before_the_first_copy_leaves_the_store(
    start: Start, stream: StreamSpec
) -> None:
    for name in (f"{stream.prefix}-old", f"{stream.prefix}-new"):
        broker = start()
        endpoint = broker.endpoint
        client = await nats.connect(endpoint.url, user=endpoint.user, password=endpoint.password)
        jetstream = client.jetstream()
        for previous in await jetstream.streams_info():
            await jetstream.delete_stream(previous.config.name)
        await jetstream.add_stream(name=name, subjects=["records"])
        await jetstream.publish("records", b"record")
        await client.close()
        assert broker.stop() is None
        assert {file.parts[3] for file in log_files(broker.store)} == {name}


def test_unknown_layout_of_the_store_is_detected(tmp_path: Path) -> None:
    assert has_known_layout(tmp_path)
    (tmp_path / "jetstream").mkdir()
    (tmp_path / "jetstream" / "events.db").touch()
    assert not has_known_layout(tmp_path)
