"""Checkpoints in ring mode do not depend on the broker."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest

from reknit.core.checkpoint.manifest import Manifest, is_offline_checkpoint, list_manifests, verify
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
