"""Compares the start, the restarts and the resources of reknit, torchrun and ft_launcher.

Each script starts three times under each launcher, in alternation, and the median time to the first
step is reported. In the last run, one rank is killed right after the first step. Further kills
follow, each as soon as reknit's standbys are ready. The ranks sleep between steps, as if they
waited for a GPU, because standbys import at a low CPU priority. No measured recovery includes such
a sleep.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import random
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from dataclasses import asdict
from typing import Any

import psutil

from benchlib import restart_throughput, script_restarts
from benchlib.fault_injection import MOMENT, inject_fault, until_whole
from benchlib.system_reknit import Restarted
from benchlib.system_torchrun import Torchrun
from harness import waiting
from harness.sandbox import Sandbox

SCRIPTS = {
    "plain": (),
    "transformers": ("transformers.trainer",),
    "lightning": ("lightning",),
    "side-effects": ("import_side_effects",),
}
"""The modules that each variant of the training script imports in addition to torch."""
PARTS = (*SCRIPTS, "compiled", "resize", "throughput")
MAX_RATIOS = {"recovery_s": 0.10, "early_recovery_s": 1.0, "first_step_s": 1.3}
"""The highest ratio of each of reknit's times to that of torchrun."""
MAX_COMPILED_RATIO = 0.45
"""The same for `recovery_s` in script_restarts.py, where both launchers repeat a long setup."""
MAX_CPU_RATIO = 8.0
MIN_THROUGHPUT = 0.95
TARGETS = "; ".join(f"{name} ≤ {ratio} × torchrun" for name, ratio in MAX_RATIOS.items()) + (
    f"; recovery_s of `compiled` ≤ {MAX_COMPILED_RATIO} × torchrun; background CPU use ≤ "
    f"{MAX_CPU_RATIO} × torchrun; throughput ≥ {MIN_THROUGHPUT} × torchrun"
)
_PAUSE = "--pause=0.05"
_CPU_SECONDS = 20.0
_CPU_ATTEMPTS = 3
_STARTS = 3
_PACKAGE = """\
import os
import threading
from pathlib import Path

threading.Thread(target=threading.Event().wait, daemon=True).start()
device = open("/dev/urandom", "rb")
Path(__file__).with_name(f"imported-by-{os.getpid()}").write_text(os.environ["RANK"])
"""

Report = dict[str, Any]
NewWorkspace = Callable[[str], AbstractContextManager[Sandbox]]


def measure(
    peers: Mapping[str, type[Torchrun]],
    parts: Collection[str],
    *,
    workers: int,
    kills: int,
    seed: int,
    new_workspace: NewWorkspace,
) -> Report:
    """Measure some of the `PARTS`, and return the results by part.

    The targets refer to the peer "torchrun".
    """
    launchers: dict[str, type[Restarted | Torchrun]] = {"reknit": Restarted, **peers}
    report: Report = {}
    for script in (script for script in SCRIPTS if script in parts):
        runs: Report = {}
        starts: dict[str, list[float]] = {name: [] for name in launchers}
        # reknit runs first, so that a cold page cache cannot favor it.
        for _, (name, launcher) in itertools.product(range(_STARTS), launchers.items()):
            with (
                new_workspace(f"{name}-{script}-{len(starts[name])}") as sandbox,
            ):
                packages = sandbox.directory / "site-packages"
                packages.mkdir()
                (packages / "import_side_effects.py").write_text(_PACKAGE)
                path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(packages)]))
                args = [_PAUSE, *(f"--import={module}" for module in SCRIPTS[script])]
                system = launcher(
                    sandbox,
                    "kill-worker",
                    workers,
                    args=args,
                    env={"PYTHONPATH": path},
                )
                starts[name].append(_start(system, workers))
                if len(starts[name]) == _STARTS:
                    runs[name] = {
                        "first_step_s": statistics.median(starts[name]),
                        "first_steps_s": starts[name],
                    }
                    runs[name] |= _run(system, script, workers, kills, random.Random(seed))
                system.stop()
        for name, run in runs.items():
            print(
                f"{script}, {name}: { {k: v for k, v in run.items() if k != 'faults'} }",
                file=sys.stderr,
            )
        report[script] = runs | _compare(runs["reknit"], runs["torchrun"])
        for name in peers.keys() - {"torchrun"}:
            report[script][f"vs_{name}"] = _compare(runs["reknit"], runs[name])
    if "compiled" in parts:
        report["compiled"] = script_restarts.measure_compiled()
    if "resize" in parts:
        with new_workspace("reknit-resize") as sandbox:
            report["resize"] = _lose_node(sandbox)
    if "throughput" in parts:
        rates = restart_throughput.steps_per_second(workers)
        report["throughput"] = {
            "steps_per_s": rates,
            "ratio": round(rates["reknit-restart"] / rates["torchrun"], 3),
        }
    return report


def misses(report: Report) -> list[str]:
    """Return a message for each target that a report of `measure` misses."""
    messages = []
    for script in (script for script in SCRIPTS if script in report):
        ours, ratios = report[script]["reknit"], report[script]["ratios"]
        messages += [
            f"{script}: {name} is {ratios[name]} times that of torchrun; the limit is {limit}"
            for name, limit in MAX_RATIOS.items()
            if ratios[name] > limit
        ]
        if not ours.get("imported_in_advance", True):
            messages.append(
                f"{script}: a restarted rank had not imported the package in advance with its own "
                "RANK"
            )
    for part, name, limit in (
        ("compiled", "recovery_s", MAX_COMPILED_RATIO),
        ("plain", "background_cpu_percent", MAX_CPU_RATIO),
    ):
        if part in report:
            ours, theirs = (report[part][launcher][name] for launcher in ("reknit", "torchrun"))
            if ours > limit * theirs:
                messages.append(
                    f"{part}: {name} is {ours}; the limit is {limit} times torchrun's {theirs}"
                )
    if "throughput" in report and (ratio := report["throughput"]["ratio"]) < MIN_THROUGHPUT:
        messages.append(f"the throughput ratio is {ratio}, below the target of {MIN_THROUGHPUT}")
    return messages


def _start(system: Restarted | Torchrun, workers: int) -> float:
    """Start a job, and return the seconds until all ranks have completed a step."""
    started_at = time.time()
    system.start()
    return round(until_whole(system, system.sandbox, workers, 0.0) - started_at, 2)


def _run(
    system: Restarted | Torchrun, script: str, workers: int, kills: int, rng: random.Random
) -> Report:
    hit: Counter[str] = Counter()
    faults = []

    def kill(moment: tuple[float, float]) -> float:
        faults.append(
            fault := inject_fault(system, system.sandbox, workers, rng, hit, moment=moment)
        )
        if fault.whole_again_s is None:
            output = (system.directory / "printed.log").read_text(errors="replace")[-2000:]
            raise SystemExit(
                f"no recovery within {system.within:g} s after {fault.victim} was killed:\n{output}"
            )
        return fault.whole_again_s

    results: Report = {"early_recovery_s": kill((0.0, 0.0))}
    # The peers prepare nothing, so their first restart is like any other.
    recoveries = [results["early_recovery_s"]] if isinstance(system, Torchrun) else []
    _wait_for_standbys(system)
    results["pss_mb"] = round(
        sum(psutil.Process(pid).memory_full_info().pss for pid in system.sandbox.alive()) / 1e6
    )
    if script == "plain":
        results |= _background_activity(system)
    while len(recoveries) < kills:
        _wait_for_standbys(system)
        recoveries.append(kill(MOMENT))
    if script == "side-effects":
        results["imported_in_advance"] = _has_imported_before(system, faults[-1].at)
    return results | {
        "recovery_s": round(statistics.median(recoveries), 3),
        "recoveries_s": recoveries,
        "faults": list(map(asdict, faults)),
    }


def _wait_for_standbys(system: Restarted | Torchrun) -> None:
    if isinstance(system, Restarted):
        system.settle()


def _compare(ours: Report, theirs: Report) -> Report:
    ratios = {name: round(ours[name] / theirs[name], 3) for name in MAX_RATIOS}
    return {"ratios": ratios, "added_pss_mb": ours["pss_mb"] - theirs["pss_mb"]}


def _background_activity(system: Restarted | Torchrun) -> Report:
    """Return the CPU use (in percent of a core) and the wakeups of everything but the ranks."""

    def processes() -> set[int]:
        return set(system.sandbox.alive()).difference(*system.workers().values())

    def totals(pids: set[int]) -> tuple[float, float, int]:
        return time.monotonic(), sum(map(_cpu_seconds, pids)), sum(map(_wakeups, pids))

    # A late import, such as that of the first `torch.save`, replaces a standby once.
    for _ in range(_CPU_ATTEMPTS):
        _wait_for_standbys(system)
        before = totals(pids := processes())
        time.sleep(_CPU_SECONDS)
        if processes() == pids:
            break
    else:
        raise SystemExit("the launcher keeps starting or stopping processes")
    after = totals(pids)
    seconds, cpu_seconds, wakeups = (new - old for old, new in zip(before, after, strict=True))
    return {
        "background_cpu_percent": round(100 * cpu_seconds / seconds, 2),
        "background_wakeups_per_s": round(wakeups / seconds, 1),
    }


def _wakeups(pid: int) -> int:
    """Return how often the threads of a process have slept."""
    threads = psutil.Process(pid).threads()
    return sum(psutil.Process(thread.id).num_ctx_switches().voluntary for thread in threads)


def _cpu_seconds(pid: int) -> float:
    """Return a process's CPU time.

    The values in /proc are rounded to 10 ms, which is too coarse here.
    """
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, os.strerror(error))
    return time.clock_gettime(clock.value)


def _has_imported_before(system: Restarted | Torchrun, at: float) -> bool:
    """Return whether each rank imported `_PACKAGE` before a given time, with its own `RANK`."""
    packages = system.directory / "site-packages"
    files = {worker: packages / f"imported-by-{pid}" for worker, (pid,) in system.workers().items()}
    return all(
        file.stat().st_mtime < at and worker == f"rank{file.read_text()}"
        for worker, file in files.items()
    )


def _lose_node(sandbox: Sandbox) -> Report:
    """Kill one of two nodes.

    The other's standby has the wrong world size, so its rank imports transformers again.
    """
    args = [_PAUSE, *(f"--import={module}" for module in SCRIPTS["transformers"])]
    system = Restarted(sandbox, "kill-node", 2, args=args)
    system.start()
    until_whole(system, sandbox, 2, 0.0)
    system.settle()
    before = set(sandbox.alive()) & {record.pid for record in system.reader.read()}
    at = system.inject(system.job.nodes[-1])
    recovered = waiting.until(
        lambda: system.recovered_at(before, set(), at), "recovery", system.within, every=0.05
    )
    system.stop()
    return {
        "recovery_s": round(recovered - at, 2),
        "settings": "transformers; one of two nodes with one rank is killed",
    }
