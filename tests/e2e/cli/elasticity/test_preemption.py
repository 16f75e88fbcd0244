"""A platform says beforehand that it takes a machine away: the node leaves in time, the others go on."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from reknit.launcher.preemption import CLOUDS, Notices, notice
from reknit.runtime.errors import UsageError
from support.launchers import Place
from support.runs.jobs import PATIENCE, Job
from support.servers.metadata_service import MetadataService

AWS, PREEMPTED, MAINTENANCE, AZURE = CLOUDS["aws"][0], *CLOUDS["gcp"], CLOUDS["azure"][0]
BACK = '{"action": "terminate", "time": "2026-12-21T12:03:00Z"}'


def event(kind: str, *machines: str) -> str:
    told = f'"EventType": "{kind}", "Resources": {list(machines)}, "NotBefore": "Mon, 21 Dec 2026 12:03:47 GMT"'
    return f'{{"DocumentIncarnation": 1, "Events": [{{{told}}}]}}'.replace("'", '"')


@pytest.mark.parametrize(
    ("url", "answer", "said"),
    [
        (AWS, BACK, "AWS takes this instance back at 12:03 UTC"),
        (AWS, BACK.replace("terminate", "hibernate"), "AWS hibernates this instance at 12:03 UTC"),
        (PREEMPTED, "FALSE\n", ""),
        (PREEMPTED, "TRUE\n", "Google Cloud takes this instance back"),
        (MAINTENANCE, "NONE", ""),
        (MAINTENANCE, "MIGRATE_ON_HOST_MAINTENANCE", ""),
        (MAINTENANCE, "TERMINATE_ON_HOST_MAINTENANCE", "Google Cloud stops this instance: maintenance"),
        (AZURE, '{"DocumentIncarnation": 1, "Events": []}', ""),
        (AZURE, event("Preempt", "set_3"), "Azure takes this machine back at 12:03 UTC"),
        (AZURE, event("Preempt", "set_1", "set_2"), ""),
        (AZURE, event("Freeze", "set_3"), ""),
        ("http://10.0.0.1/x", " false\n", ""),
        ("http://10.0.0.1/x", "at noon\nor later", "http://10.0.0.1/x says: at noon"),
    ],
)
def test_what_clouds_say(url: str, answer: str, said: str) -> None:
    assert notice(url, answer, "set_3") == said


@pytest.fixture
def service() -> Iterator[MetadataService]:
    with MetadataService().serving() as service:
        yield service


async def test_each_cloud_is_asked_as_it_wants_to_be(
    service: MetadataService, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")
    told: list[str] = []

    async def look(path: str, file: str = "") -> str:
        return await Notices(file, service.url + path, lambda text, _: told.append(text)).look()

    aws, google = "/latest/meta-data/spot/instance-action", "/computeMetadata/v1/instance/preempted"
    azure = "/metadata/scheduledevents?api-version=2020-07-01"
    assert [await look(path) for path in (aws, google, azure, "/plain")] == [""] * 4
    assert not told
    service.instance_action, service.preempted, service.plain = BACK, "TRUE", "soon"
    service.events = [{"EventType": "Preempt", "Resources": ["set_3"], "NotBefore": ""}]
    said = [await look(path) for path in (aws, google, azure, "/plain")]
    assert said[:2] == ["AWS takes this instance back at 12:03 UTC", "Google Cloud takes this instance back"]
    assert said[2:] == ["Azure takes this machine back", f"{service.url}/plain says: soon"]
    (tmp_path / "notice").write_text("the landlord wants the room\n")
    assert await look("/plain", str(tmp_path / "notice")) == "the landlord wants the room"


async def test_a_service_that_does_not_answer_is_told_once(service: MetadataService) -> None:
    told: list[str] = []
    notices = Notices("", f"{service.url}/nothing", lambda text, _: told.append(text))
    assert [await notices.look() for _ in range(3)] == [""] * 3
    assert len(told) == 1
    assert "400" in told[0]
    with pytest.raises(asyncio.TimeoutError):
        await asyncio.wait_for(Notices("", "", print).wait(), 0.01)


def test_what_cannot_be_meant(place: Place) -> None:
    (place.folder / "notice").touch()
    script = str(place.script("train.py", ""))
    there = place.call("run", "--preempt-file", str(place.folder / "notice"), script, code=UsageError.exit_code)
    assert "remove it if it is left from an earlier time" in there.shown
    assert "aws, gcp, azure" in place.call("run", "--preempt-url", "ibm", script, code=UsageError.exit_code).shown


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_node_with_a_notice_leaves_and_the_last_one_saves(place: Place, service: MetadataService) -> None:
    job = Job(place, "j")
    job.up()
    gone = place.folder / "gone"
    job.node("a", "--nnodes", "1:2", "--preempt-file", str(gone))
    job.node("b", "--nnodes", "1:2", "--preempt-url", f"{service.url}/latest/meta-data/spot/instance-action")
    job.until_trains({"a-0", "b-0"})
    staying = job.pid("a-0")

    service.instance_action = BACK
    leaving = job.launchers.pop("b")
    leaving.until("AWS takes this instance back at 12:03 UTC: this node drains, a go on")
    leaving.signal(signal.SIGTERM)  # the machine shuts down: nobody is in more of a hurry
    assert leaving.wait(PATIENCE) == 143
    assert "killing" not in leaving.shown
    [left] = job.events("node.left")
    assert left["reason"] == "drained: AWS takes this instance back at 12:03 UTC"
    job.until_trains({"a-0"})
    assert job.pid("a-0") == staying
    assert not job.events("ring.broken"), "no step was interrupted"

    gone.write_text("the landlord wants the room")
    last = job.launchers.pop("a")
    assert last.wait(PATIENCE) == 143
    assert "the landlord wants the room: stopping, after a checkpoint of the last step" in last.shown
    assert place.json("checkpoints", "ls", "--job", "j")[0]["step"] == job.check()


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_slurm_signals_every_process_at_once(place: Place) -> None:
    """Launcher, agent, workers, services and the broker too: https://slurm.schedmd.com/scancel.html."""
    job = Job(place, "j")
    launcher = job.node("a", "--nproc-per-node", "2")
    job.until_trains({"a-0", "a-1"})
    for pid in place.processes():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    assert launcher.wait(PATIENCE) == 143
    saved = place.json("checkpoints", "ls", "--job", "j")[0]["step"]
    assert saved == max(step.step for step in job.steps()) + 1, launcher.shown
    place.nothing_left()
