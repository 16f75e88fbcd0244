"""The cases of bench/gpu.py, and their results as functions of the marks of their scripts."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from harness.job import reknit_run, torchrun

Mark = dict[str, Any]
Report = dict[str, Any]

_WARMUP_STEPS = 10  # A ring checks these steps more thoroughly.
_MIN_STEPS = 3


@dataclass(frozen=True)
class Case:
    """One job.

    Attributes:
        launcher: The command before the script, which is empty for plain `python`.
        arguments: The arguments of workloads/restarts/language_model.py.
        steps: The step at which the job is ended.
        seconds: The limit after the imports. A job that exceeds it has a partial result.
        reference: The case with which the time of a step is compared.
        saves: The steps after which the measured saves start. Their delay is summed until `stop`.
        kill_at: The step after which the main process is killed.
    """

    title: str
    launcher: Sequence[str]
    arguments: str
    steps: int
    seconds: float
    reference: str | None = None
    saves: range = range(0)
    kill_at: int | None = None


def _ring(workers: int, *flags: str) -> list[str]:
    return reknit_run(workers, "--ring", "--attach", "--slots=4", *flags)


# The most important cases are first, because the later ones may miss the deadline.
CASES = {
    "full-python": Case("0.5B, `python`", [], "0.5b", 16, 30),
    "full-ring": Case("0.5B, ring of one", _ring(1), "0.5b", 16, 45, "full-python"),
    "state-restart": Case(
        "18 GB, restart mode",
        reknit_run(1, "--snapshot-every=5"),
        "1.5b --saver=reknit",
        steps=32,  # This includes the first two snapshots of the new process.
        seconds=120,
        reference="state-dcp",
        saves=range(10, 25, 5),
        kill_at=28,
    ),
    "state-dcp": Case(
        "18 GB, `python` with `dcp.async_save`",
        [],
        "1.5b --saver=dcp --save-at=10",
        steps=50,  # It ends earlier if the save is complete.
        seconds=60,
        saves=range(10, 50, 40),
    ),
    "lora-python": Case("8B with LoRA, `python`", [], "8b", 8, 35),
    "lora-ring": Case("8B with LoRA, ring of one", _ring(1), "8b", 15, 50, "lora-python"),
    "two-ddp": Case("0.5B, two ranks under torchrun", torchrun(2), "0.5b --slots=2", 8, 35),
    "two-nccl": Case(
        "0.5B, ring of two with `nccl`",
        _ring(2, "--transport=nccl"),
        "0.5b",
        steps=16,
        seconds=50,
        reference="two-ddp",
        kill_at=14,
    ),
    "two-tcp": Case(
        "0.5B, ring of two with `tcp`",
        _ring(2, "--transport=tcp"),
        "0.5b",
        steps=16,
        seconds=55,
        reference="two-ddp",
        kill_at=14,
    ),
    "state-torchrun": Case(
        "18 GB, torchrun with `torch.save`",
        torchrun(1, "--max-restarts=1"),
        "1.5b --saver=torch --save-at=8",
        steps=13,
        seconds=90,
        reference="state-dcp",
        saves=range(8, 11, 3),
        kill_at=11,
    ),
    "full-restart": Case(
        "0.5B, restart mode", reknit_run(1, "--attach"), "0.5b", 16, 40, "full-python"
    ),
    "full-ring-save": Case(
        "0.5B, ring of one with a checkpoint",
        _ring(1, "--checkpoint-every-steps=12"),
        "0.5b",
        steps=15,
        seconds=45,
        reference="full-python",
        saves=range(12, 15, 3),
    ),
    "lora-restart": Case(
        "8B with LoRA, restart mode", reknit_run(1, "--attach"), "8b", 10, 60, "lora-python"
    ),
}


def measure(case: Case, marks: Sequence[Mark], killed_at: float | None) -> Report:
    """Return the results that a job's marks contain, which may be only some of them."""
    steps = [mark for mark in marks if mark["name"] == "step"]
    before = [mark for mark in steps if killed_at is None or mark["time"] < killed_at]
    times = {mark["step"]: mark["time"] for mark in reversed(before)}
    durations = {step: times[step] - times[step - 1] for step in sorted(times) if step > 1}
    if len(durations) < _MIN_STEPS:
        return {}

    seconds = list(durations.values())
    settled = seconds[_WARMUP_STEPS - 1 :]
    step_s = statistics.median(
        settled if len(settled) >= _MIN_STEPS else seconds[len(seconds) // 2 :]
    )
    if case.saves:  # A save in the background may slow all later steps.
        step_s = min(step_s, statistics.median(seconds[: case.saves.start - 1]))
    result: Report = {
        "step_s": round(step_s, 4),
        "steps_s": [round(each, 3) for each in seconds],
        "device_mb": round(max(mark["device_bytes"] for mark in steps) / 1e6),
    }

    end = min(case.saves.stop, max(times))
    if saves := [step for step in case.saves if step < end]:
        delay = times[end] - times[saves[0]] - (end - saves[0]) * step_s
        result["save_delay_s"] = round(delay / len(saves), 3)
    if killed_at is not None:
        later = [mark for mark in marks if mark["time"] > killed_at]
        result |= _kill_cost(case, later, killed_at, step_s)
    return result


def _kill_cost(case: Case, marks: Sequence[Mark], killed_at: float, step_s: float) -> Report:
    """Divide the delay of the job's last step into its causes."""
    assert case.kill_at is not None
    steps = [mark for mark in marks if mark["name"] == "step"]
    ends = [mark["time"] for mark in steps if mark["step"] == case.steps]
    if not ends:
        return {}
    lost_s = ends[0] - killed_at - (case.steps - case.kill_at) * step_s
    setup_s, imports_s, repeated = 0.0, 0.0, 0
    if "--ring" not in case.launcher:  # A ring waits for no new process.
        setup_s = sum(mark["setup_s"] for mark in marks if mark["name"] == "train")
        imports_s = sum(mark["imports_s"] for mark in marks if mark["name"] == "imported")
        repeated = sum(mark["step"] <= case.kill_at for mark in steps)
    cost = {
        "lost_s": lost_s,
        "setup_s": setup_s,
        "imports_s": imports_s,
        "repeated_s": repeated * step_s,
        "rest_s": lost_s - setup_s - repeated * step_s,
    }
    return {
        "kill": {name: round(value, 2) for name, value in cost.items()},
        "steps_after_kill": [(mark["step"], round(mark["time"] - killed_at, 3)) for mark in steps],
    }


def step_ratio(name: str, results: dict[str, Report]) -> float | None:
    """Return the time of a case's step relative to its reference, if both were measured."""
    ours, theirs = (
        results.get(key or "", {}).get("step_s") for key in (name, CASES[name].reference)
    )
    return ours / theirs if ours and theirs else None


def goals(results: dict[str, Report]) -> dict[str, Report]:
    """Return the goals that the results can judge."""
    ours, dcp = (results.get(name, {}) for name in ("state-restart", "state-dcp"))
    delay = ours.get("save_delay_s")
    candidates = {
        "a ring of one / `python` with 0.5B": (step_ratio("full-ring", results), 1.03),
        "a ring of one / `python` with LoRA": (step_ratio("lora-ring", results), 1.03),
        "a ring of two / DDP with `nccl`": (step_ratio("two-nccl", results), 1.1),
        "a ring of two / DDP with `tcp`": (step_ratio("two-tcp", results), 1.1),
        "the percentage of time for a snapshot every 10 s": (delay and 100 * delay / 10, 1),
        "the seconds of a kill beyond the setup and the repeated steps": (
            ours.get("kill", {}).get("rest_s"),
            5,
        ),
    }
    if delay is not None and dcp.get("save_delay_s", 0) > 0:
        candidates["the delay of a snapshot / DCP"] = delay / dcp["save_delay_s"], 0.5
    return {
        name: {"value": round(value, 3), "at_most": limit, "met": value <= limit}
        for name, (value, limit) in candidates.items()
        if value is not None
    }
