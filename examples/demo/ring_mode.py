"""Kills a worker in the middle of a step in ring mode, and shows the recovery from the job's event log.

    make demo
    python examples/demo.py --kill 0           # Kill the first worker instead of the second.
    python examples/demo.py --json             # Print the report as JSON.

The demo trains `digits.py` with three workers, kills one of them, and then repeats the training with one worker and no
failures. The exit code is 0 only if the interrupted step was completed, no other worker restarted, the replacement
rejoined, the final weights are bitwise identical, and each sample was used once per epoch.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from demo_commands import BASELINE, JOB, REKNIT, Failed, Lines, Stage

HERE = Path(__file__).resolve().parent
WORKERS = 3
FAILURE_EVENTS = ("ring.broken", "worker.dying", "worker.exited", "worker.unreachable")
"""The kinds of events that report a worker's death."""

TRIES = 3
"""Maximum number of attempts. Each doubles the epochs, until the run is long enough for the replacement to join."""
JOB_TIMEOUT = 600
"""Timeout for a job in seconds. It is only reached if the job hangs."""


# ------------------------------------------------------------------------------------------------ Running the jobs


@dataclasses.dataclass(slots=True)
class Kill:
    """The worker that the demo killed, and the Unix time of the kill."""

    worker: str
    pid: int
    at: float


def train(
    stage: Stage, epochs: int, victim: int | None, show: Callable[[str], None]
) -> tuple[Kill | None, dict]:
    """Run a training job, and kill the worker at index `victim`, if given. Returns the kill and the script's result."""
    job, workers = (BASELINE, 1) if victim is None else (stage.job, WORKERS)
    run = stage.start(
        *("run", "--ring", "--job", job, "--nproc-per-node", str(workers)),
        *(str(HERE / "digits.py"), "--epochs", str(epochs)),
    )
    out, err = Lines(run.stdout), Lines(run.stderr, show)
    kill = None if victim is None else kill_in_mid_run(stage, run, victim)
    try:
        code = run.wait(JOB_TIMEOUT)
    except subprocess.TimeoutExpired:
        last = "\n".join(err.settle()[-20:])
        raise Failed(
            f"job {job} timed out after {JOB_TIMEOUT} s; is the machine busy? Last output:\n{last}"
        ) from None
    if code:
        raise Failed(f"`reknit run` exited with {code}:\n" + "\n".join(err.settle()[-20:]))
    for line in out.settle():
        with contextlib.suppress(ValueError):
            return kill, json.loads(line.partition("] ")[2])
    raise Failed(f"job {job} printed no result")


def kill_in_mid_run(stage: Stage, run: subprocess.Popen[str], victim: int) -> Kill:
    """Wait until steps are being committed, then kill a worker."""
    members: list[dict[str, Any]] = []
    for event in follow(stage, run):
        if event["kind"] == "world.changed" and event["status"] == "running":
            members = event["members"]
        if event["kind"] == "shards.committed" and len(members) == WORKERS:
            killed = members[victim]
            at = time.time()
            os.kill(killed["pid"], signal.SIGKILL)
            return Kill(killed["worker"], killed["pid"], at)
    raise Failed("the run ended before a worker could be killed")


def follow(stage: Stage, run: subprocess.Popen[str]) -> Iterator[dict[str, Any]]:
    """Yield the job's events as they are stored."""
    deadline = time.monotonic() + 60
    while run.poll() is None and time.monotonic() < deadline:
        if (stage.home / "jobs" / stage.job / "endpoint.json").is_file():
            events = stage.start("events", "--follow", "--json", "--job", stage.job)
            Lines(events.stderr)
            try:
                for line in events.stdout or ():
                    yield json.loads(line)["event"]
            finally:
                events.terminate()
        time.sleep(0.05)


# ------------------------------------------------------------------------------------------- Analyzing the recovery


class Log:
    """The job's events in order, with their times in seconds relative to the kill."""

    def __init__(self, rows: list[dict[str, Any]], kill: Kill) -> None:
        self.rows = [
            (row["time"] - kill.at, row["source"], row["trace"], row["event"]) for row in rows
        ]

    def after(self, *kinds: str, **fields: Any) -> Iterator[tuple[float, str, str, dict[str, Any]]]:
        """Yield the events after the kill that have one of the given kinds and the given field values."""
        for row in self.rows:
            event = row[3]
            if (
                row[0] > 0
                and event["kind"] in kinds
                and all(event.get(k) == v for k, v in fields.items())
            ):
                yield row

    def first(
        self, description: str, rows: Iterator[tuple[float, str, str, dict[str, Any]]]
    ) -> Any:
        """Return the first of `rows`. If there is none, raise an error that describes the missing event."""
        for row in rows:
            return row
        raise Failed(f"the job's event log does not show {description}")


def is_replaced(log: Log, kill: Kill) -> bool:
    """Return whether the replacement worker has contributed to a committed step."""
    caught = next(log.after("worker.caught_up", worker=kill.worker), None)
    return caught is not None and any(
        row[0] >= caught[0] and has_slots(row[3], kill.worker)
        for row in log.after("shards.committed")
    )


def build_report(log: Log, kill: Kill, spans: list[dict[str, Any]]) -> dict[str, Any]:
    """Extract the timeline of the recovery from the event log and traces. Times are in seconds after the kill."""
    first = log.first
    noticed = min(log.after(*FAILURE_EVENTS), key=lambda row: row[0], default=None)
    if noticed is None:
        raise Failed("the worker's death was not detected")
    changed = first(
        f"that {kill.worker} was evicted",
        (row for row in log.after("world.changed") if kill.worker in row[3]["removed"]),
    )
    world = changed[3]
    generation = world["generation"]
    linked = list(log.after("ring.linked", generation=generation))
    if not linked:
        raise Failed("the ring was not rebuilt")
    recovered = first(
        "that a step was committed after the kill",
        log.after("ring.recovered", generation=generation),
    )
    started = first(
        "that a replacement was started", log.after("worker.started", worker=kill.worker)
    )
    joined = first(
        "that the replacement joined",
        (r for r in log.after("world.changed") if kill.worker in r[3]["added"]),
    )
    caught = first(
        "that the replacement caught up", log.after("worker.caught_up", worker=kill.worker)
    )
    active = first(
        "that the replacement was assigned micro-batches",
        (
            r
            for r in log.after("shards.planned")
            if r[0] >= caught[0] and has_slots(r[3], kill.worker)
        ),
    )
    computed = first(
        "that the replacement's micro-batches were committed",
        (
            r
            for r in log.after("shards.committed")
            if r[0] >= active[0] and has_slots(r[3], kill.worker)
        ),
    )
    trace = [span for span in spans if span["trace"] == changed[2][3:35]]
    return {
        "killed": {"worker": kill.worker, "pid": kill.pid},
        "noticed": {"after": noticed[0], "by": noticed[1], "how": how(noticed[3])},
        "world": {
            "after": changed[0],
            "generation": generation,
            "members": [m["worker"] for m in world["members"]],
            "reason": world["reason"],
            "evidence": [e["source"] for e in world["evidence"] if e["about"] == kill.worker],
        },
        "ring": {
            "after": ended(trace, "ring.handshake", kill) or max(row[0] for row in linked),
            "link_seconds": max(row[3]["link_seconds"] for row in linked),
            "handshake_seconds": max(row[3]["handshake_seconds"] for row in linked),
            "decision": linked[0][3]["decision"],
        },
        "committed": {
            "after": ended(trace, "ring.first_commit", kill) or recovered[0],
            "step": recovered[3]["step"],
            "slots_computed_again": recovered[3]["computed_again"],
        },
        "replacement": {
            "pid": started[3]["pid"],
            "started_after": started[0],
            "joined_after": joined[0],
            "caught_up_after": caught[0],
            "caught_up_step": caught[3]["step"],
            "active_after": active[0],
            "active_step": computed[3]["first"],
        },
        "trace": {
            "id": changed[2][3:35],
            "spans": len(trace),
            "processes": len({span["pid"] for span in trace}),
        },
    }


def mean_step_seconds(rows: list[dict[str, Any]]) -> float:
    """Return the mean duration of a step. The event log omits the first step after each membership change."""
    commits = [row["event"] for row in rows if row["event"]["kind"] == "shards.committed"]
    return sum(commit["seconds"] for commit in commits) / sum(
        sum(commit["times"].values()) for commit in commits
    )


def ended(trace: list[dict[str, Any]], name: str, kill: Kill) -> float:
    """Return when the last span with this name ended, in seconds after the kill, or 0 if there is no such span."""
    return max((span["end"] / 1e9 - kill.at for span in trace if span["name"] == name), default=0.0)


def has_slots(event: dict[str, Any], worker: str) -> bool:
    """Return whether a plan or a sample ledger record assigns micro-batches to a worker."""
    return any(r["worker"] == worker and r["end"] > r["first"] for r in event["ranges"])


def how(event: dict[str, Any]) -> str:
    """Describe how a failure was detected, given the event that reported it."""
    if event["kind"] == "ring.broken":
        return f"its link to {event['peer']} broke: {event['error']}"
    if event["kind"] == "worker.dying":
        return "the kernel released the worker's liveness lock"
    if event["kind"] == "worker.exited":
        return f"the worker process exited with {event['signal'] or event['code']}"
    return f"{event['address']} no longer accepts connections"


def checks(report: dict[str, Any], rows: list[dict[str, Any]], slots: int) -> dict[str, bool]:
    """Evaluate the guarantees that the demo checks, and return whether each one holds."""
    kill = report["killed"]
    first = next(
        r["event"] for r in rows if r["event"]["kind"] == "world.changed" and r["event"]["members"]
    )
    last = [
        r["event"] for r in rows if r["event"]["kind"] == "world.changed" and r["event"]["members"]
    ][-1]
    pids = {m["worker"]: m["pid"] for m in first["members"] if m["worker"] != kill["worker"]}
    return {
        "the surviving workers were not restarted": all(
            pids.get(m["worker"], m["pid"]) == m["pid"] for m in last["members"]
        )
        and len(last["members"]) == WORKERS,
        "only the killed worker's micro-batches were recomputed": report["committed"][
            "slots_computed_again"
        ]
        <= slots // WORKERS,
        "the weights are bitwise identical to a failure-free run with one worker": report["weights"]
        == report["calm_weights"],
        "every sample was used exactly once per epoch": report["ledger"],
        "test accuracy is above 97%": report["accuracy"] > 0.97,
        "the membership change is a single trace across several processes": report["trace"][
            "processes"
        ]
        >= 4,
    }


def ms(seconds: float) -> str:
    """Format a duration in milliseconds, or in seconds if it is at least one second."""
    return f"{seconds * 1000:.1f} ms" if seconds < 1 else f"{seconds:.2f} s"


def print_report(report: dict[str, Any]) -> None:
    """Print the recovery timeline, the results and the checks."""
    killed, world, ring, again = (
        report["killed"],
        report["world"],
        report["ring"],
        report["committed"],
    )
    new, noticed = report["replacement"], report["noticed"]
    count, decision = again["slots_computed_again"], ring["decision"]
    lines = [
        (0.0, f"SIGKILL to {killed['worker']} (pid {killed['pid']}), in the middle of a step"),
        (noticed["after"], f"{noticed['by']} detects the failure first: {noticed['how']}"),
        (
            world["after"],
            f"generation {world['generation']} has the members {', '.join(world['members'])}: {world['reason']}",
        ),
        (
            ring["after"],
            f"ring rebuilt ({ms(ring['link_seconds'])}); handshake ({ms(ring['handshake_seconds'])}): {decision}",
        ),
        (
            again["after"],
            f"the interrupted step {again['step']} is committed; {count} of {report['slots']} micro-batches recomputed",
        ),
        (new["started_after"], f"the agent forks a replacement (pid {new['pid']})"),
        (new["joined_after"], "the replacement has synced in the background and joins the ring"),
        (new["caught_up_after"], f"the replacement is up to date at step {new['caught_up_step']}"),
        (
            new["active_after"],
            f"the replacement is assigned micro-batches from step {new['active_step']}",
        ),
    ]
    print("\nTimeline after the kill:\n")
    for after, text in sorted(lines, key=lambda line: line[0]):
        print(f"  {ms(after):>10}  {text}")
    trace = report["trace"]
    equal = "equal" if report["weights"] == report["calm_weights"] else "DIFFERENT"
    table = {
        "mean duration of a step": ms(report["step_seconds"]),
        "accuracy on the test set": f"{report['accuracy']:.2%}",
        "weights, this run": f"{report['weights'][:32]}…",
        "weights, failure-free run": f"{report['calm_weights'][:32]}…  {equal}",
        "ledger": "every sample used exactly once per epoch"
        if report["ledger"]
        else "NOT verified",
        "trace of the recovery": f"{trace['id'][:8]}…, {trace['spans']} spans of {trace['processes']} processes",
    }
    print()
    for name, value in table.items():
        print(f"  {name:<31} {value}")
    print()
    for description, holds in report["checks"].items():
        print(f"  {'yes' if holds else 'NO '}  {description}")


def run_demo(stage: Stage, epochs: int, victim: int, show: Callable[[str], None]) -> dict[str, Any]:
    """Run the job with a kill and the failure-free baseline, and return the report."""
    start_time = time.monotonic()
    show(f"Ring mode: training with {WORKERS} workers, one of which will be killed.")
    for attempt in range(1, TRIES + 1):
        kill, result = train(stage, epochs, victim, show)
        assert kill is not None
        rows = stage.json("events", "--job", stage.job)
        if attempt == TRIES or is_replaced(Log(rows, kill), kill):
            break
        show("the run finished before the replacement joined; retrying with twice as many epochs")
        stage.job, epochs = f"{JOB}-{attempt + 1}", 2 * epochs
    proof = stage.json("ledger", "verify", "--job", stage.job)
    spans = stage.spans()
    show("Baseline: the same training with one worker and no failures.")
    _, baseline = train(stage, epochs, None, show)
    report = build_report(Log(rows, kill), kill, spans)
    slots = next(r["event"]["slots"] for r in rows if r["event"]["kind"] == "shards.planned")
    report |= result | {"slots": slots, "calm_weights": baseline["weights"], "ledger": proof["ok"]}
    report["step_seconds"] = mean_step_seconds(rows)
    report["checks"] = checks(report, rows, slots)
    report["seconds"] = round(time.monotonic() - start_time, 1)
    return report


def show(text: str) -> None:
    """Print a line of the job's output, except for the dashboard hint, because the job's directory is temporary."""
    if "reknit dashboard --job" not in text:
        print(text, file=sys.stderr, flush=True)


def main() -> int:
    """Run the demo, and return 0 if all checks pass."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--epochs", type=int, default=30)
    parser.add_argument(
        "--kill",
        type=int,
        default=1,
        choices=range(WORKERS),
        help="position in the ring of the worker to kill",
    )
    parser.add_argument("--json", action="store_true", help="print the report as JSON on stdout")
    parser.add_argument(
        "--keep",
        type=Path,
        help="state directory in which to keep the jobs' records (default: a temporary one)",
    )
    own = Path(os.environ.get("REKNIT_HOME") or "~/.local/state/reknit").expanduser()
    parser.add_argument(
        "--secure",
        action="store_true",
        default=(own / "secure").exists(),
        help="run with temporary credentials, TLS and encrypted links (the default after `reknit secure init`)",
    )
    args = parser.parse_args()

    home = args.keep or Path(tempfile.mkdtemp(prefix="reknit-demo-"))
    stage = Stage(home.absolute())
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        if args.secure:
            subprocess.run(
                [*REKNIT, "secure", "init"], env=stage.env, check=True, capture_output=True
            )
            show("Running in a secured cluster with temporary credentials.")
        report = run_demo(stage, args.epochs, args.kill, show)
    except Failed as error:
        print(f"demo failed: {error}", file=sys.stderr)
        return 1
    finally:
        for number in (
            signal.SIGTERM,
            signal.SIGINT,
        ):  # Ignore make's second signal, so that the cleanup completes.
            signal.signal(number, signal.SIG_IGN)
        stage.end()
        if not args.keep:
            shutil.rmtree(home, ignore_errors=True)
    if args.json:
        print(json.dumps(report, indent=2))
    else:
        print_report(report)
        if args.keep:
            print(
                f"\n  The records are in {home}. To inspect them: REKNIT_HOME={home} reknit report --job {stage.job}"
            )
    return 0 if all(report["checks"].values()) else 1


if __name__ == "__main__":
    sys.exit(main())
