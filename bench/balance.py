"""Three workers, one of them held to a third of a core: `python bench/balance.py --json`.

Control groups hold two of them to a core each and one to a third of a core (needs root). On a machine with fewer than
four cores all three have as much less, lest they take the processor from each other: with two, 0.5, 0.5 and 0.17 cores.
They train a conv net of 0.55 M parameters, 96 samples a step. A round has three turns, each in fresh processes:

1. reknit, a new job. It splits the slots evenly, measures, and follows: before and after are compared within the run.
2. reknit, the same job once more. It knows the workers from the first time, and must begin with the split that the
   first run ended with.
3. DDP over gloo under torchrun, with a third of the batch on each worker.

    ratio_vs_even   steps a second after the split has followed the speed by those before
    ratio_vs_ddp    steps a second of the second run by those of DDP
    hash_equal      both runs end with the same bits on all workers, though they were split differently
    remembered      the second run began with the split that the first one ended with

With `--simulated` an MLP is trained, and workers wait 5 ms for each sample as they would for an accelerator, the slow
one 15 ms. That needs neither root nor a quiet machine, and says nothing of what reknit's own processes cost.

Ratios are medians over the rounds. DDP's processes are in the same groups as reknit's workers; reknit's services and
agent, and torchrun, are in none.
"""

from __future__ import annotations

import argparse
import itertools
import json
import statistics
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from harness import machine
from harness.job import SCRIPTS, Job, NotInTime, wait_for
from harness.offspring import Offspring
from harness.processor_shares import NoControlGroups, held_to
from harness.steplog import Done, Reader

BAR = 1.4
"""Lowest ratio, to the even split and to DDP."""
SHARES = tuple(share * min(1.0, machine.cores() / 4) for share in (1, 1, 1 / 3))
"""Of a core, for each worker. The last one is slow: an even split gives it no more slots than the others."""
WITHIN = 240.0
WARM = 4
"""Steps left out at the begin of each stretch."""
EVEN = 4
"""Slots of each worker in an even split of twelve."""
ELSEWHERE = 0.005
"""Seconds that a sample takes where computing is simulated."""
UNCHECKED = 3
"""The first step in which nobody computes another's slot: what it has there is a worker's own share."""
PATIENCE = 20.0
"""Seconds that a turn waits for a quiet machine."""


def turn(offspring: Offspring, home: Path, name: str, groups: Sequence[Path], steps: int) -> Path:
    """Let one system train so many steps; returns the folder in which the workers have noted them.

    Raises:
        NotInTime: it does not come to its end.
    """
    machine.wait_until_quiet(PATIENCE)
    folder = home.parent / name
    folder.mkdir()
    how = ["--groups", ",".join(map(str, groups))] if groups else ["--elsewhere", str(ELSEWHERE), "--model", "mlp"]
    args = [str(folder), *how, "--steps", str(steps)]
    if name == "ddp":
        command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(len(SHARES))]
        command += [str(SCRIPTS / "steps_uneven.py"), *args[:-1], str(steps // 3), "--ddp"]
        env = {"OMP_NUM_THREADS": "1"}
        process = offspring.start(command, tag="ddp", log=home / "printed.log", env=env, cwd=folder)
        wait_for("the end of DDP", lambda: process.poll() is not None, WITHIN, every=0.1)
        code = process.returncode
    else:
        # the slow one is slow to start, too: the others wait for it
        job = Job(offspring, home, "steps_uneven.py", args, workers=len(SHARES), flags=["--last-call", str(WITHIN)])
        job.start()
        code = job.wait(WITHIN)
    if code:
        raise NotInTime(f"{name} ended with exit status {code}")
    print(f"{name}: (slots, steps a second) {stretches(of_the_slow_one(folder))}", file=sys.stderr, flush=True)
    return folder


def stretches(done: Sequence[Done]) -> list[tuple[int, float]]:
    """Return (slots, steps a second) of each stretch of steps in which a worker had the same number of slots.

    The first steps of each are left out, and so are stretches that have hardly more. Single steps with another number
    are none: now and then a worker computes one of another's slots, to check it.
    """
    ordered = sorted(done, key=lambda one: one.step)
    counts = [one.slots for one in ordered]
    usual = [statistics.median_low(counts[max(0, i - 2) : i + 3]) for i in range(len(counts))]
    found = []
    for slots, steps in itertools.groupby(zip(usual, ordered, strict=True), key=lambda pair: pair[0]):
        times = [one.time for _, one in steps][WARM:]
        if len(times) > WARM:
            found.append((slots, (len(times) - 1) / (times[-1] - times[0])))
    return found


def of_the_slow_one(folder: Path) -> list[Done]:
    """Return the steps of the worker that is held back most."""
    return [one for one in Reader(folder).look() if one.worker.endswith(f"-{len(SHARES) - 1}")]


def played(steps: int, *, simulated: bool) -> dict[str, Any]:
    """Play one round.

    Raises:
        NoControlGroups: none can be made here.
        NotInTime: a turn does not come to its end, or the split did not follow the speed.
    """
    with (
        tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path,
        held_to(() if simulated else SHARES) as groups,
        Offspring() as offspring,
    ):
        home = Path(path) / "home"
        home.mkdir()
        try:
            folders = {name: turn(offspring, home, name, groups, steps) for name in ("first", "again", "ddp")}
        except NotInTime:
            print((home / "printed.log").read_text(errors="replace")[-3000:], file=sys.stderr)
            raise
        steps_of = {name: of_the_slow_one(folder) for name, folder in folders.items()}
        first, again, ddp = map(stretches, steps_of.values())
        begins_with = next(one.slots for one in steps_of["again"] if one.step == UNCHECKED)
        if len(first) < 2 or first[0][0] != EVEN or not again or not ddp:
            raise NotInTime(f"too few steps before or after the split has followed the speed: {first}, {again}, {ddp}")
        hashes = [file.read_text() for name in ("first", "again") for file in folders[name].glob("*.final")]
        return {
            "ratio_vs_even": first[-1][1] / first[0][1],
            "ratio_vs_ddp": again[-1][1] / ddp[-1][1],
            "hash_equal": len(hashes) == 2 * len(SHARES) and len(set(hashes)) == 1,
            "remembered": begins_with == first[-1][0],
            "steps_per_s": {"even": first[0][1], "balanced": first[-1][1], "again": again[-1][1], "ddp": ddp[-1][1]},
        }


def document(rounds: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return what is printed."""
    ratios = {
        name: round(statistics.median(one[name] for one in rounds), 3) for name in ("ratio_vs_even", "ratio_vs_ddp")
    }
    same = {name: all(one[name] for one in rounds) for name in ("hash_equal", "remembered")}
    return ratios | same | {"shares": SHARES, "rounds": list(rounds), "machine": machine.describe()}


def misses(found: dict[str, Any]) -> list[str]:
    """Say which bars are missed."""
    low = [
        f"{name} is {found[name]}, bar {BAR}" for name in ("ratio_vs_even", "ratio_vs_ddp") if not found[name] >= BAR
    ]
    return low + [f"{name} is false" for name in ("hash_equal", "remembered") if not found[name]]


def main() -> int:
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog=f"Exit status 1 if a ratio is below {BAR:g}, or bits differ.",
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=90, help="of each turn; DDP a third of them")
    parser.add_argument(
        "--simulated", action="store_true", help="workers wait for each sample; needs no control groups"
    )
    parser.add_argument("--json", action="store_true", help="one JSON document on stdout")
    args = parser.parse_args()
    try:
        found = document([played(args.steps, simulated=args.simulated) for _ in range(args.rounds)])
    except (NoControlGroups, NotInTime) as error:
        print(f"nothing was measured: {error}", file=sys.stderr)
        return 1
    print(json.dumps(found, indent=2) if args.json else {name: found[name] for name in list(found)[:4]})
    for miss in misses(found):
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if misses(found) else 0


if __name__ == "__main__":
    sys.exit(main())
