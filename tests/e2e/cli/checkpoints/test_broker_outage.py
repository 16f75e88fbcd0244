"""Checkpoints in ring mode do not depend on the broker."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest

from reknit.checkpoint.manifest import Manifest, is_offline_checkpoint, list_manifests, verify
from support.agents import until
from support.launchers import Place, kill_control_plane
from support.runs.tiny import TINY

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]
SCRIPT = TINY.replace(
    "        if not gate", '        print("finished", step.index + 1, flush=True)\n        if not gate'
)


def saved(root: Path) -> list[Manifest]:
    return [item.manifest for item in list_manifests(root, "t") if item.manifest is not None]


def state_hash(output: str) -> str:
    return re.findall(r"state ([0-9a-f]{16})", output)[-1]


@pytest.mark.parametrize("interval", [("--checkpoint-every-steps", "20"), ("--checkpoint-every-seconds", "1")])
def test_checkpoints_continue_and_ctrl_c_saves_when_the_broker_is_down(place: Place, interval: tuple[str, str]) -> None:
    root, script = place.folder / "saved", str(place.script("tiny.py", SCRIPT))
    flags = ("--nproc-per-node", "2", "--checkpoint-dir", str(root), "--keep", "2", "--grace", "10")
    command = ("run", "--job", "t", *flags, *interval, script, "gate", "250")
    place.call("up")
    run = place.start(*command)
    run.until("written: ")
    kill_control_plane(place)
    run.until("no connection to the broker: training and checkpoints continue")
    until(lambda: run.shown.count("written without the broker") >= 3, "three periodic checkpoints", 60.0)
    run.signal(signal.SIGINT)
    assert run.wait() == 130, run.shown

    steps = max(map(int, re.findall(r"finished (\d+)", run.shown)))
    last, before = saved(root)
    assert (last.step, last.parent) == (steps, before.checkpoint), run.shown
    assert is_offline_checkpoint(last.checkpoint)
    verify(root / "t" / last.directory)
    assert f"{steps} steps of 1000" in run.shown
    assert f"newest checkpoint at step {steps}:" in run.shown

    place.open("gate")
    fresh_home = place.env | {"REKNIT_HOME": f"{place.home}-b"}
    resumed = place.call(*command, env=fresh_home, within=120.0).shown
    assert f"restored from checkpoint {last.checkpoint}" in resumed
    baseline = place.call("run", "--job", "baseline", script, "gate", "250", env=fresh_home, within=120.0).shown
    assert state_hash(resumed) == state_hash(baseline)


def test_service_takes_over_again_when_the_broker_is_back(place: Place) -> None:
    root, script = place.folder / "saved", str(place.script("tiny.py", TINY))
    flags = ("--nproc-per-node", "2", "--checkpoint-dir", str(root), "--keep", "2", "--checkpoint-every-steps", "20")
    place.call("up")
    run = place.start("run", "--job", "t", *flags, script, "gate", "500")
    run.until("written: ")
    kill_control_plane(place)
    until(lambda: run.shown.count("written without the broker") >= 2, "two periodic checkpoints", 60.0)
    place.call("up")
    announced = run.shown.count("written: ")
    until(lambda: run.shown.count("written: ") > announced, "a checkpoint of the service", 90.0)
    place.open("gate")
    assert run.wait(120.0) == 0, run.shown
    last = saved(root)[0]
    assert (last.step, is_offline_checkpoint(last.checkpoint)) == (2000, False)
    assert place.json("ledger", "verify", "--job", "t")["ok"]
    until(lambda: len(saved(root)) == 2, "retention", 30.0)


def test_ctrl_c_on_one_of_two_required_nodes_saves_when_the_broker_is_down(place: Place) -> None:
    root, script = place.folder / "saved", str(place.script("tiny.py", SCRIPT))
    command = ("run", "--job", "t", "--nnodes", "2", "--checkpoint-dir", str(root), "--grace", "5")
    place.call("up")
    first, second = (place.start(*command, "--node", node, script, "gate", "5000") for node in "ab")
    second.until("finished 3", 120.0)
    kill_control_plane(place)
    second.until("no connection to the broker")
    steps = max(map(int, re.findall(r"finished (\d+)", second.shown)))
    second.signal(signal.SIGINT)
    assert second.wait() == 130, second.shown
    assert saved(root)[0].step >= steps, first.shown + second.shown
