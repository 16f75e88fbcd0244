"""Measures how long a fault interrupts training.

Three single-threaded workers train an MLP with 1.0 M parameters and a global batch of 64, and log
the time of each step. A fault is injected into a random worker, and the job is then restored to its
full size. The next fault follows 0.5 to 1.5 s after all workers are training again, and hits one of
the least affected workers. The faults (`--event`) are:

    kill-worker   SIGKILL of a worker process.
    kill-node     SIGKILL of a node's launcher, agent and worker. A new node replaces it.
    silent-host   All of a host's packets are dropped, without resets (each node has its own network
                  namespace). A new node replaces it.
    freeze        SIGSTOP of a worker process. It is resumed after the other workers have recovered.
    drain         A node is asked to leave gracefully. A new node replaces it.

The results for each fault are:

    recover_s       Time until the *last* survivor has completed a step in a new generation. For
                    systems that restart all ranks, the time until the *first* new process has
                    completed a step.
    gap_s           The longest pause between steps of any survivor around the fault, minus a normal
                    step.
    steps_lost      Completed steps that had to be repeated.
    pids_kept       Whether the survivors are still the same processes.
    whole_again_s   Time until all workers, including the replacement, are training. Only a worker's
                    first fault in a run counts, because later restarts are delayed by backoff.

The system `reknit` is ring mode. The other systems are measured with the faults that they support:
torchrun (DDP over gloo), NVIDIA's ft_launcher and restart mode with the same script, ring mode with
a script that imports transformers, and torchft with the settings of its README and with short
timeouts. ft_launcher and torchft have separate environments (see peer_environments.py).
`whole_again` contains the ratios.

`--systems reknit-restart,torchrun` compares these two launchers in detail instead (see
restart_comparison.py), and reports the results under `restart_mode`. If ft_launcher is listed too,
it runs the same four scripts, without a target. `--parts` selects among:

    plain, transformers, lightning, side-effects
                 The script without further imports, with a framework, or with a package that starts
                 a thread, opens a device file and reads RANK on import. The times end when all
                 ranks have completed a step: `first_step_s` from the launch, `early_recovery_s`
                 from a kill right after the first step, and `recovery_s` from a kill with ready
                 standbys (the median). `added_pss_mb` is the memory beyond that of torchrun.
                 `plain` also measures the CPU use and the wakeups of everything but the ranks.
    compiled     A script with `torch.compile` after a long setup, including early failures.
    resize       The recovery of the transformers script after the loss of a node. It has no target.
    throughput   Steps per second without failures.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import random
import statistics
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Literal

from benchlib import machine, peer_environments, restart_comparison
from benchlib.fault_injection import FaultResult, System, inject_fault, until_whole
from benchlib.job import workspace
from benchlib.summaries import median_and_max
from benchlib.system_ft_launcher import FtLauncher
from benchlib.system_reknit import Importing, Reknit, Restarted
from benchlib.system_torchft import Torchft, TunedTorchft
from benchlib.system_torchrun import Torchrun
from harness.hosts import NoHosts, enter_private_network
from harness.sandbox import Sandbox
from harness.waiting import WaitFailed


@dataclass(frozen=True)
class Target:
    """reknit's recovery targets for one kind of fault.

    No step may be lost and no survivor restarted.
    """

    median: float | None = None
    worst: float | None = None
    gap: float | None = None
    """Maximum gap beyond a normal step, over all faults."""
    unit: Literal["s", "normal steps"] = "s"

    def __str__(self) -> str:
        parts = [
            f"median recovery {self.median:g} {self.unit}" if self.median else "",
            f"worst recovery {self.worst:g} {self.unit}" if self.worst else "",
            f"longest gap {self.gap:g} {self.unit} beyond a normal step" if self.gap else "",
        ]
        return ", ".join(part for part in parts if part)


TARGETS = {
    "kill-worker": Target(median=2.8, worst=7.0, unit="normal steps"),
    "kill-node": Target(median=0.10, worst=0.5),
    "silent-host": Target(worst=2.0),
    "freeze": Target(worst=3.0),
    "drain": Target(gap=0.050),
}
ANY = tuple(TARGETS)
RESTARTING_PEERS: dict[str, type[Torchrun]] = {"torchrun": Torchrun, "ft_launcher": FtLauncher}
SYSTEMS: dict[str, type[Reknit] | type[Torchrun] | type[Torchft]] = {
    "reknit": Reknit,
    "reknit-restart": Restarted,
    "reknit-transformers": Importing,
    **RESTARTING_PEERS,
    "torchft": Torchft,
    "torchft-tuned": TunedTorchft,
}
WHOLE_AGAIN = {
    "transformers_vs_torch": ("reknit-transformers", "reknit", 1.5),
}
"""For each ratio of median `whole_again_s`: the two systems that are compared, and the maximum
allowed ratio.
"""
MIN_SPEEDUP = 45.0
"""How many times as fast as torchrun ring mode must recover from a killed worker."""
TOGETHER = {"torchft": ("torchft", "torchft-tuned")}
"""Names of systems that are measured with more than one setting."""
DEFAULT_PEER_COUNT = 3
"""Default number of faults for systems other than ring mode, whose recoveries take seconds to
minutes.
"""


@dataclass(frozen=True)
class Options:
    """The options of the recovery benchmark.

    Attributes:
        count, peer_count: The number of faults for ring mode, and for each other system.
        keep: If given, the directory in which the jobs' state directories are kept.
        parts: The parts of the comparison of restart mode with torchrun.
        interpreters: The interpreter of each peer by name, or None for that of its cached
            environment.
    """

    event: str
    workers: int = 3
    count: int = 10
    peer_count: int = 10
    seed: int = 0
    keep: Path | None = None
    parts: tuple[str, ...] = restart_comparison.PARTS
    interpreters: Mapping[str, Path | None] = field(default_factory=dict)


def measure(name: str, options: Options) -> list[FaultResult]:
    """Inject the configured number of faults into a system.

    A new run starts periodically and after a failed recovery.
    """
    rng = random.Random(options.seed)
    count = options.count if name == "reknit" else options.peer_count
    faults: list[FaultResult] = []
    run = 0
    while len(faults) < count:
        run += 1
        with (
            _new_workspace(options.keep, f"{name}-{options.event}-{run}") as sandbox,
        ):
            system = SYSTEMS[name](sandbox, options.event, options.workers)
            these: list[FaultResult] = []
            try:
                system.start()
                until_whole(system, sandbox, options.workers, 0.0)
                system.settle()
                for fault in _faults(system, sandbox, options.workers, rng, count - len(faults)):
                    these.append(fault)
                    _log(f"{name}: {fault}")
            except WaitFailed as late:
                _log(f"{name}: {late}")
                if not these or these[-1].recover_s is not None:
                    _log(_tail(sandbox.directory / "printed.log"))
                    if run > count:
                        raise
            faults += system.stages(these)
            system.stop()
    return faults


def _faults(
    system: System, sandbox: Sandbox, workers: int, rng: random.Random, count: int
) -> Iterator[FaultResult]:
    hit: Counter[str] = Counter()
    for _ in range(min(count, system.faults_per_run or count)):
        fault = inject_fault(system, sandbox, workers, rng, hit)
        yield fault
        if fault.recover_s is None:
            raise WaitFailed(f"no recovery within {system.within:g} s after {fault.victim} was hit")


def _new_workspace(keep: Path | None, name: str) -> contextlib.AbstractContextManager[Sandbox]:
    if keep is None:
        return workspace()
    directory = keep.absolute() / name
    directory.mkdir(parents=True)  # The logs of an earlier run would falsify the result.
    return workspace(directory)


def summary(event: str, faults: list[FaultResult]) -> dict[str, Any]:
    """Summarize the measurements of all faults of one system."""
    found: dict[str, Any] = {
        "recover_s": median_and_max([s.recover_s for s in faults if s.recover_s is not None]),
        "steps_lost": median_and_max([s.steps_lost for s in faults if s.steps_lost is not None], 1),
        "pids_kept": all(s.pids_kept for s in faults),
        "unrecovered": sum(s.recover_s is None for s in faults),
        "whole_again_s": median_and_max(
            [s.whole_again_s for s in faults if s.whole_again_s and not s.earlier]
        ),
    }
    if TARGETS[event].gap is not None:
        found["gap_s"] = median_and_max([s.gap_s for s in faults if s.gap_s is not None])
        found["calm_gap_s"] = median_and_max(
            [s.calm_gap_s for s in faults if s.calm_gap_s is not None]
        )
    return found


def misses(event: str, report: dict[str, Any]) -> list[str]:
    """Return a message for each recovery target that reknit misses."""
    results = report["reknit"]
    target, took = TARGETS[event], results["recover_s"]
    unit_seconds = 1.0
    if target.unit == "normal steps":
        faults = report["details"]["reknit"]
        unit_seconds = statistics.median(fault["step_s"] for fault in faults if fault["step_s"])
    held = [
        ("median recovery", target.median, took["median"]),
        ("worst recovery", target.worst, took["max"]),
        ("longest gap", target.gap, results.get("gap_s", took)["max"]),
    ]
    messages = [
        f"{metric} is {actual} s; the limit is {at * unit_seconds:.3f} s"
        for metric, at, actual in held
        if at is not None and (actual is None or actual > at * unit_seconds)
    ]
    if results["unrecovered"]:
        messages.append(f"{results['unrecovered']} faults without recovery")
    if results["steps_lost"]["max"] is None:
        messages.append("the number of lost steps is unknown")
    elif results["steps_lost"]["max"]:
        messages.append(f"{results['steps_lost']['max']:g} steps lost")
    if not results["pids_kept"]:
        messages.append("surviving workers were restarted")
    return messages


def ratios(document: dict[str, Any]) -> dict[str, float]:
    """Return the ratios in `WHOLE_AGAIN` for which both systems were measured."""
    medians = {
        name: document.get(name, {}).get("whole_again_s", {}).get("median") for name in SYSTEMS
    }
    return {
        name: round(medians[system] / medians[peer], 3)
        for name, (system, peer, _) in WHOLE_AGAIN.items()
        if medians[system] and medians[peer]
    }


def prepare(name: str, options: Options) -> dict[str, str]:
    """Install a system if necessary.

    Returns its settings and version, or under "skipped" why it cannot be measured.
    """
    system = SYSTEMS[name]
    if system is Reknit:
        return {}
    if options.event not in system.events:
        return _skip(name, f"{options.event} is not supported or not measured for this system")
    if not issubclass(system, Torchft | FtLauncher):
        return {"settings": system.settings}
    environment = system.environment
    try:
        system.python = environment.python(options.interpreters.get(environment.name))
    except peer_environments.NotInstalled as error:
        return _skip(name, str(error))
    return {"settings": system.settings, "version": environment.version(system.python)}


def _skip(name: str, reason: str) -> dict[str, str]:
    _log(f"{name}: skipped: {reason}")
    return {"skipped": reason}


def measured(systems: list[str], options: Options) -> dict[str, Any]:
    """Measure the systems one after another, and return the JSON report."""
    document: dict[str, Any] = {}
    details: dict[str, Any] = {
        "event": options.event,
        "workers": options.workers,
        "seed": options.seed,
    }
    details["machine"] = machine.describe()
    for name in systems:
        document[name] = prepare(name, options)
    systems = [name for name in systems if "skipped" not in document[name]]
    compares_launchers = {"reknit-restart", "torchrun"} <= set(systems)
    if compares_launchers:
        peers = {name: peer for name, peer in RESTARTING_PEERS.items() if name in systems}
        systems = [name for name in systems if name not in ("reknit-restart", *peers)]
        document["restart_mode"] = restart_comparison.measure(
            peers,
            options.parts,
            workers=options.workers,
            kills=options.peer_count,
            seed=options.seed,
            new_workspace=functools.partial(_new_workspace, options.keep),
        )
    for name in systems:
        faults = measure(name, options)
        document[name] |= summary(options.event, faults)
        details[name] = [asdict(fault) for fault in faults]
    details["load_1m_at_end"] = machine.load()
    document["details"] = details
    document["whole_again"] = ratios(document)
    document["misses"] = []
    if "reknit" in systems:
        document["bar"] = str(TARGETS[options.event])
        document["misses"] = misses(options.event, document)
    if options.event == "kill-worker" and {"reknit", "torchrun"} <= set(systems):
        ours, theirs = (document[name]["recover_s"]["median"] for name in ("reknit", "torchrun"))
        document["speedup_over_torchrun"] = speedup = (
            round(theirs / ours, 1) if ours and theirs else 0.0
        )
        if speedup < MIN_SPEEDUP:
            document["misses"].append(
                f"the recovery is {speedup} times as fast as torchrun's, not {MIN_SPEEDUP:g}"
            )
    if compares_launchers:
        document["misses"] += restart_comparison.misses(document["restart_mode"])
    if unrecovered := document.get("reknit-restart", {}).get("unrecovered"):
        document["misses"].append(f"reknit-restart: {unrecovered} faults without recovery")
    document["misses"] += [
        f"{name} is {ratio}; the limit is {WHOLE_AGAIN[name][-1]}"
        for name, ratio in document["whole_again"].items()
        if ratio > WHOLE_AGAIN[name][-1]
    ]
    return document


def main() -> int:
    targets = "; ".join(f"{event}: {target}" for event, target in TARGETS.items())
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog=(
            f"Exits with 1 if reknit misses a target. Targets: {targets}. In addition, no step "
            "may be lost and no survivor restarted. The targets assume at least 50 faults on an "
            "otherwise idle machine. If both systems are measured: "
        )
        + "; ".join(
            f"time until all workers train again with {a} ≤ {max_ratio} × {b}"
            for a, b, max_ratio in WHOLE_AGAIN.values()
        )
        + f"; for reknit-restart, {restart_comparison.TARGETS}",
    )
    parser.add_argument(
        "--systems",
        default="reknit",
        help=f"comma-separated systems to measure: {', '.join(SYSTEMS)}",
    )
    parser.add_argument("--event", choices=ANY, default="kill-worker")
    parser.add_argument(
        "--count", type=int, default=10, help="number of faults for reknit's ring mode"
    )
    parser.add_argument(
        "--peer-count",
        type=int,
        help=(
            "number of faults for each other system (default: --count, but at most "
            f"{DEFAULT_PEER_COUNT})"
        ),
    )
    parser.add_argument(
        "--parts",
        default=",".join(restart_comparison.PARTS),
        help=(
            "comma-separated parts of the comparison of reknit-restart with torchrun (default: "
            "%(default)s)"
        ),
    )
    parser.add_argument("--workers", type=int, default=3)
    parser.add_argument(
        "--seed", type=int, default=0, help="seed for the choice of victims and delays"
    )
    parser.add_argument(
        "--torchft-python",
        type=Path,
        metavar="PATH",
        help="Python interpreter that has torchft installed",
    )
    parser.add_argument(
        "--ft-launcher-python",
        type=Path,
        metavar="PATH",
        help="Python interpreter that has ft_launcher installed",
    )
    parser.add_argument(
        "--keep",
        type=Path,
        metavar="DIR",
        help="keep each job's state directory (REKNIT_HOME) in DIR",
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    systems = [
        variant for name in args.systems.split(",") for variant in TOGETHER.get(name, (name,))
    ]
    if unknown := set(systems) - set(SYSTEMS):
        parser.error(f"unknown system {', '.join(unknown)}; choose from: {', '.join(SYSTEMS)}")
    parts = tuple(args.parts.split(","))
    if unknown := set(parts) - set(restart_comparison.PARTS):
        parser.error(
            f"unknown part {', '.join(unknown)}; choose from: {', '.join(restart_comparison.PARTS)}"
        )
    if args.event == "silent-host":
        try:
            enter_private_network()
        except NoHosts as error:
            parser.exit(1, f"failed to create network namespaces: {error}\n")
    peer_count = (
        args.peer_count if args.peer_count is not None else min(args.count, DEFAULT_PEER_COUNT)
    )
    interpreters = {"torchft": args.torchft_python, "ft_launcher": args.ft_launcher_python}
    options = Options(
        args.event, args.workers, args.count, peer_count, args.seed, args.keep, parts, interpreters
    )
    document = measured(systems, options)
    if args.json:
        print(json.dumps(document, indent=2))
    else:
        for name in (*SYSTEMS, "whole_again", "restart_mode"):
            if name in document:
                print(name, json.dumps(document[name]))
    for miss in document["misses"]:
        _log(f"missed: {miss}")
    return 1 if document["misses"] else 0


def _log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _tail(file: Path) -> str:
    return file.read_text(errors="replace")[-2000:] if file.exists() else ""


if __name__ == "__main__":
    sys.exit(main())
