"""A node leaves gracefully when its platform announces a preemption."""

from __future__ import annotations

import contextlib
import os
import signal

import pytest

from support.launchers import Place
from support.runs.probes import (
    TIMEOUT,
    TRAINING,
    events,
    latest_checkpoint_step,
    members,
    poll,
    steps_done,
    wait_for_steps,
)
from support.servers.metadata_service import MetadataService

pytestmark = pytest.mark.timeout(400)


def test_notice_drains_the_node_and_the_last_node_saves(place: Place) -> None:
    place.script("train.py", TRAINING)
    command = ("run", "--ring", "--job", "j", "--nnodes", "1:2", "--last-call", "60")
    place.call("up")
    with MetadataService().serving() as service:
        url = f"{service.url}/latest/meta-data/spot/instance-action"
        staying = place.start(*command, "--node", "a", "--preempt-file", str(place.folder / "notice"), "train.py")
        leaving = place.start(*command, "--node", "b", "--preempt-url", url, "train.py")
        wait_for_steps(leaving)
        pid = poll(lambda: members(place, "j").get("a-0"), "a-0 to be a member")["pid"]

        service.instance_action = '{"action": "terminate", "time": "2026-12-21T12:03:00Z"}'
        leaving.until("12:03")
        leaving.signal(signal.SIGTERM)  # The announced shutdown must not count as a second signal.
        assert leaving.wait(TIMEOUT) == 143, leaving.shown
    (left,) = events(place, "j", "node.left")
    assert "12:03" in left["reason"]
    wait_for_steps(staying, 2)
    assert [member["pid"] for member in members(place, "j").values()] == [pid]
    assert not events(place, "j", "ring.broken"), "no step was interrupted"

    place.script("notice.new", "scheduled maintenance").replace(place.folder / "notice")
    assert staying.wait(TIMEOUT) == 143, staying.shown
    assert "scheduled maintenance" in staying.shown
    assert latest_checkpoint_step(place, "j") == steps_done(staying)


def test_job_saves_when_all_of_its_processes_receive_sigterm(place: Place) -> None:
    """Slurm also signals the services and the broker: https://slurm.schedmd.com/scancel.html."""
    run = place.start("run", "--ring", "--job", "j", "--nproc-per-node", "2", str(place.script("train.py", TRAINING)))
    wait_for_steps(run, 5)
    for pid in place.processes():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    assert run.wait(TIMEOUT) == 143, run.shown
    assert latest_checkpoint_step(place, "j") == steps_done(run), run.shown
    place.nothing_left()
