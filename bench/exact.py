"""Checks that the final weights are bitwise identical under any failures.

A small model (dropout, batch norm, Adam, a short last batch) is trained under different fault
scenarios, called histories. Some are predefined: different worker counts, kills, freezes, joins,
scaling, a killed broker, and all workers killed. Others are generated from seeds. Every worker that
finishes writes the SHA-256 of its model and optimizer state, and all hashes must be equal.

The job's event log must also show that the intended faults occurred, that all final members
finished, and that each sample was used exactly once per epoch.

    python bench/exact.py --random 30 --seed 100               # Seeds 100 to 129.
    python bench/exact.py --only none --random 1 --seed 117    # Repeat the faults of seed 117.
    python bench/exact.py --noise                              # Use an adaptive batch size.

The exit status is 1 if the hashes differ or an intended fault did not occur.
"""

from __future__ import annotations

import argparse
import dataclasses
import itertools
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchlib import machine, random_history
from benchlib.fault_driver import WITHIN, DidNotHappen, FaultDriver
from benchlib.histories import EPOCHS, HISTORIES, NOISE, QUICK, STEPS, History
from benchlib.job import SCRIPTS, BenchJob, workspace
from harness import waiting
from harness.sandbox import Sandbox
from harness.waiting import WaitFailed
from reknit.events import JobFinished, StepsCommitted, WorldChanged
from support.services.ledger_records import verify

RANDOM = 3
"""Default number of randomly generated fault scenarios."""


@dataclass
class Outcome:
    """The result of running one fault scenario."""

    name: str
    hashes: dict[str, str] = field(default_factory=dict)
    """SHA-256 of the final state, by worker ID and PID."""
    happened: list[str] = field(default_factory=list)
    problem: str = ""
    tries: int = 1
    seed: int | None = None

    @property
    def distinct(self) -> set[str]:
        """The set of distinct final hashes."""
        return set(self.hashes.values())


def play(history: History, seed: int | None = None) -> Outcome:
    """Run one fault scenario, and retry it if its fault did not occur at the intended moment."""
    outcome = Outcome(history.name)
    for attempt in range(history.tries):
        outcome = Outcome(history.name, tries=attempt + 1, seed=seed)
        with workspace() as sandbox:
            directory = sandbox.directory
            try:
                if history.workers == 0:
                    _run_without_launcher(history, directory)
                else:
                    _run_with_launcher(history, sandbox, directory, outcome)
            except DidNotHappen as error:
                outcome.problem = str(error)
            except WaitFailed as error:
                printed = directory / "printed.log"
                tail = printed.read_text(errors="replace")[-1500:] if printed.exists() else ""
                outcome.problem = f"{error}; last output: {tail}"
            outcome.hashes |= finals(directory)
        if not outcome.hashes:
            outcome.problem = outcome.problem or "no worker reached the end"
        if not outcome.problem:
            break
    return outcome


def finals(directory: Path) -> dict[str, str]:
    """Return the hashes of the final state that the workers wrote, by worker ID and PID."""
    written = [json.loads(file.read_text()) for file in sorted(directory.glob("*.final"))]
    return {f"{final['worker']}/{final['pid']}": final["sha256"] for final in written}


def _run_without_launcher(history: History, directory: Path) -> None:
    command = [
        sys.executable,
        str(SCRIPTS / "exact_net.py"),
        str(directory),
        "--epochs",
        str(EPOCHS),
        *history.args,
    ]
    subprocess.run(command, check=True, timeout=WITHIN, env={**os.environ, "OMP_NUM_THREADS": "1"})


def _run_with_launcher(
    history: History, sandbox: Sandbox, directory: Path, outcome: Outcome
) -> None:
    args = [str(directory), "--epochs", str(EPOCHS), *history.args]
    if history.plot is not None:
        args += ["--pace", str(history.pace)]
    if history.die:
        args += ["--die", history.die]
    job = BenchJob(sandbox, "exact_net.py", args, workers=history.workers, flags=history.flags)
    job.start()
    with job.listening() as (bus, log):
        driver = FaultDriver(bus, log, outcome.happened, job)
        if history.plot is not None:
            history.plot(driver)
        (directory / "go").touch()
        waiting.until(lambda: log.of(JobFinished), "the end of the run", WITHIN)
        code = job.wait(30.0)
        end = log.of(JobFinished)[-1]
        if code != 0 or end.outcome != "completed":
            raise DidNotHappen(f"the run ended with exit code {code}: {end.outcome}, {end.reason}")
        if history.proof is not None:
            history.proof(driver)
        running = [world for world in log.of(WorldChanged) if world.status == "running"]
        last = {f"{m.worker}/{m.pid}" for m in running[-1].members}
        if missing := last - set(finals(directory)):
            raise DidNotHappen(f"final members {', '.join(sorted(missing))} did not finish")
        ledger = verify(log.received)
        if not ledger.ok:
            raise DidNotHappen(f"the sample ledger is inconsistent: {ledger.text()}")
        if "--noise" in history.args:
            outcome.happened.append(_grown(log.of(StepsCommitted)))
        generations = len({e.generation for e in log.of(StepsCommitted)})
        outcome.happened.append(
            f"steps committed in {generations} generations; {ledger.samples} samples, each used "
            "once per epoch"
        )


def _grown(records: Sequence[StepsCommitted]) -> str:
    """Summarize the accumulation rounds per optimizer step.

    Raises `DidNotHappen` if the batch size never grew.
    """
    inner = {step for record in records for step in record.accumulated}
    ends = [step for step in range(EPOCHS * STEPS) if step not in inner]
    most = max(end - before for before, end in itertools.pairwise([-1, *ends]))
    if most == 1:
        raise DidNotHappen("the batch never grew")
    return f"{len(ends)} optimizer steps of 1 to {most} accumulation rounds"


def document(outcomes: Sequence[Outcome]) -> dict[str, Any]:
    """Combine the outcomes of all fault scenarios into the JSON report."""
    distinct = set().union(*(outcome.distinct for outcome in outcomes)) if outcomes else set()
    usual = max(
        distinct,
        key=lambda digest: sum(digest in outcome.distinct for outcome in outcomes),
        default="",
    )
    return {
        "histories": len(outcomes),
        "distinct_hashes": len(distinct),
        "not_contained": [outcome.name for outcome in outcomes if outcome.problem],
        "failing_seeds": [
            o.seed for o in outcomes if o.seed is not None and (o.problem or o.distinct != {usual})
        ],
        "each": [
            {
                "history": outcome.name,
                "hash": " != ".join(sorted(outcome.distinct)),
                "workers": sorted(outcome.hashes),
                "happened": outcome.happened,
                "tries": outcome.tries,
                **({"problem": outcome.problem} if outcome.problem else {}),
            }
            for outcome in outcomes
        ],
        "machine": machine.describe(),
    }


def measured(
    written: Sequence[History], seeds: Sequence[int], args: tuple[str, ...] = ()
) -> dict[str, Any]:
    """Run the predefined and the random fault scenarios, and return the JSON report."""
    chosen = [(history, None) for history in written] + [
        (random_history.history(seed), seed) for seed in seeds
    ]
    outcomes = []
    for history, seed in chosen:
        outcome = play(dataclasses.replace(history, args=args), seed)
        report = (
            f"{history.name}: {' != '.join(sorted(h[:16] for h in outcome.distinct))} "
            f"{'; '.join(outcome.happened)}"
        )
        print(
            report,
            f"PROBLEM: {outcome.problem}" if outcome.problem else "",
            file=sys.stderr,
            flush=True,
        )
        outcomes.append(outcome)
    return document(outcomes)


def misses(found: dict[str, Any]) -> list[str]:
    """Return a message for each scenario that did not run as intended, and for unequal hashes."""
    report = [f"the scenario did not run as intended: {name}" for name in found["not_contained"]]
    if found["distinct_hashes"] != 1:
        report.append(f"{found['distinct_hashes']} distinct hashes")
    return report


def replay(seed: int) -> str:
    """Return the command that compares the scenario of a seed with a failure-free run."""
    return f"python bench/exact.py --only alone --random 1 --seed {seed}"


def main() -> int:
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog=(
            "The exit status is 1 if the final hashes differ, or if an intended fault did not "
            "occur."
        ),
    )
    parser.add_argument(
        "--quick",
        action="store_true",
        help="run only four predefined scenarios and one random scenario",
    )
    parser.add_argument(
        "--only",
        action="append",
        metavar="TEXT",
        help=(
            "run only the predefined scenarios whose name contains TEXT (repeatable); 'none' "
            "selects none of them"
        ),
    )
    parser.add_argument(
        "--random",
        type=int,
        metavar="N",
        help=f"number of random fault scenarios (default: {RANDOM})",
    )
    parser.add_argument("--seed", type=int, default=0, help="seed of the first random scenario")
    parser.add_argument(
        "--noise",
        action="store_true",
        help="run six scenarios in which the batch size adapts to the gradient noise",
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    chosen = QUICK if args.quick else NOISE if args.noise else range(len(HISTORIES))
    written = [HISTORIES[i] for i in chosen]
    if args.only is not None:
        written = [
            history for history in HISTORIES if any(text in history.name for text in args.only)
        ]
    few = args.only is not None or args.noise
    count = args.random if args.random is not None else 1 if args.quick else 0 if few else RANDOM
    found = measured(
        written, range(args.seed, args.seed + count), ("--noise",) if args.noise else ()
    )
    if args.json:
        print(json.dumps(found, indent=2))
    else:
        print(f"{found['histories']} histories, {found['distinct_hashes']} distinct hashes")
    for miss in misses(found):
        print(f"missed: {miss}", file=sys.stderr)
    for seed in found["failing_seeds"]:
        print(f"seed {seed} failed; to reproduce: {replay(seed)}", file=sys.stderr)
    return 1 if misses(found) else 0


if __name__ == "__main__":
    sys.exit(main())
