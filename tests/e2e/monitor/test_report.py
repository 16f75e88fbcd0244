"""`reknit report` for real jobs.

The reference is the lost time according to the script's own timestamps.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import statistics
from pathlib import Path
from typing import Any

import pytest

from harness.sandbox import WITH_TORCH, Command, Sandbox
from harness.state_directory import recorded_traces
from harness.waiting import until

SCRIPT = Path(__file__).parents[2] / "support" / "scripts" / "timestamped_steps.py"
JOB = "reported"


def records(sandbox: Sandbox) -> list[dict[str, Any]]:
    file = sandbox.directory / "steps.jsonl"
    return [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []


def train(sandbox: Sandbox, launcher: Command, size: int, without: int = 0) -> list[int]:
    """Wait for 35 new steps of `size` processes other than `without`, and return their process
    IDs.
    """
    before = max((record["step"] for record in records(sandbox)), default=0)

    def pids() -> list[int] | None:
        assert launcher.process.poll() is None, launcher.shown
        new = [
            record
            for record in records(sandbox)
            if record["step"] > before and record["size"] == size
        ]
        latest = {record["pid"] for record in new[-35 * size :]}
        return (
            sorted(latest)
            if len(new) >= 35 * size and len(latest) == size and without not in latest
            else None
        )

    return until(pids, f"steps of {size} processes", every=0.3)


def lost_seconds(logged: list[dict[str, Any]]) -> float:
    """Return the time between the first and the last step that was not needed for steps of normal
    duration.
    """
    ends: dict[int, float] = {}
    for record in logged:
        ends.setdefault(record["step"], record["time"])
    intervals = [ends[step + 1] - ends[step] for step in range(max(ends))]
    usual = 3 * statistics.median(intervals)
    return sum(intervals) - len(intervals) * statistics.mean(
        one for one in intervals if one < usual
    )


@pytest.mark.parametrize("mode", ["restart", "ring"])
def test_lost_time_agrees_with_the_timestamps_of_the_script(sandbox: Sandbox, mode: str) -> None:
    # By default, ring mode preloads torch and also the modules of the ring.
    if mode == "restart":
        sandbox.env |= WITH_TORCH

    def start(node: str) -> Command:
        flags = [
            f"--job={JOB}",
            "--nnodes=1:2",
            f"--node={node}",
            "--stuck-after=6",
            *["--ring"] * (mode == "ring"),
        ]
        return sandbox.start("run", *flags, str(SCRIPT), mode)

    first = start("a")
    # The script's timestamps cannot show an incident before the first step.
    train(sandbox, first, 1)
    second = start("b")
    pids = train(sandbox, first, 2)
    for _ in range(2):
        os.kill(pids[0], signal.SIGKILL)
        pids = train(sandbox, first, 2, without=pids[0])
    (sandbox.directory / f"hang-{pids[0]}").touch()
    train(sandbox, first, 2, without=pids[0])
    sandbox.call("drain", "b", f"--job={JOB}")
    assert second.wait() == 0, second.shown
    train(sandbox, first, 1)
    running = sandbox.json("report", f"--job={JOB}")
    first.signal(signal.SIGTERM)
    first.wait()
    resubmitted = start("a")
    train(sandbox, resubmitted, 1)
    sandbox.call("stop", f"--job={JOB}")
    resubmitted.wait()

    report = sandbox.json("report", f"--job={JOB}")
    text = sandbox.call("report", f"--job={JOB}").shown
    reference = lost_seconds(records(sandbox))
    incidents = [incident for incident in report["incidents"] if incident["kind"] != "stop"]
    lost = sum(incident["seconds"] for incident in incidents)
    print(
        f"{text}\nlost: {lost:.2f} s according to the report, {reference:.2f} s according to the "
        "script"
    )
    assert lost == pytest.approx(reference, rel=0.1)
    assert sum(phase["seconds"] for phase in report["phases"]) == pytest.approx(
        report["wall_seconds"]
    )
    kinds = [incident["kind"] for incident in incidents]
    assert [kind for kind in kinds if kind != "resize"] == [
        "failure",
        "failure",
        "hang",
        "preemption",
    ]
    assert (kinds[-2], incidents[-2]["node"]) == ("resize", "b")
    assert sum(node["failures"] for node in report["nodes"]) == 3
    assert running["ended"] is None
    assert 0 < running["goodput"] < 1
    assert f"goodput: {report['goodput']:.1%}" in resubmitted.err[-1]
    if mode == "restart":
        logged = [record["step"] for record in records(sandbox)]
        repeated = sum(a - b + 1 for a, b in itertools.pairwise(logged) if b < a)
        # A rank may be killed between logging a step and completing it.
        assert sum(incident["repeated_steps"] for incident in incidents) == pytest.approx(
            repeated, abs=3
        )
        assert all(
            incident["resume"] == "verified" for incident in incidents if incident["repeated_steps"]
        )
        traces = recorded_traces(sandbox.home, JOB)
        for incident in incidents:
            names = [span["name"] for span in traces.pop(incident["trace"])]
            assert sum(name.startswith("incident (") for name in names) == 1
            if incident["kind"] == "failure":
                assert {"stop ranks", "start new attempt"} <= set(names)
            assert set(names) >= {
                phase["phase"].replace("_", " ")
                for phase in incident["phases"]
                if phase["seconds"] > 0.1 and phase["phase"] != "stopping"
            }
        assert not [
            span
            for spans in traces.values()
            for span in spans
            if span["service"].startswith("worker ")
        ]
