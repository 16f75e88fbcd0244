"""Measures goodput on spot instances, compared with torchrun and torchft.

Goodput is the number of useful samples per second, as a share of the same system's failure-free
rate. Repeated steps are not useful. The systems run one after another on four nodes with one worker
each. Each system warms up, trains without failures to measure its rate, and then experiences the
same synthetic trace of 120 s:

      0 s   Node 3 is killed without notice.
     20 s   Node 3 returns.
     40 s   Node 2 receives a notice (SIGTERM to its launcher), and is killed 5 s later.
     60 s   Node 1 is killed without notice, which leaves two nodes.
     80 s   Node 2 returns.
    100 s   Node 1 returns.

Further events follow until each kind has occurred `--events` times. They count only for the stalls,
so each follows as soon as the system has recovered from the previous one.

All systems train the same MLP with 12 micro-batches per step. A sleep of 0.1 s per micro-batch
stands for the computation on a GPU and dominates the step time. Without it, the loss of a node
would speed up the other nodes.

The results for each system are:

    goodput             Useful samples per second, divided by the failure-free rate.
    events              For each event, the stall of the whole job and the time until a new node
                        trained.
    useful_seconds      For each second of the trace, the progress in seconds of failure-free
                        training.
    unexpected_exits    Launchers that exited by themselves. The benchmark restarts them
                        immediately.

The exit status is 1 if a mode misses one of the `MIN_RATIOS` to a peer, or `MIN_RESTART_GOODPUT`.
draw_goodput.py draws the stored result. benchlib/spot_systems.py configures the peers.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import sys
import tempfile
import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from benchlib import machine, peer_environments, spot_systems, standbys
from benchlib.fault_injection import WHOLE_WITHIN
from benchlib.job import workspace
from benchlib.spot_systems import SpotRestart, SpotRing, SpotSystem, SpotTorchft, SpotTorchrun
from benchlib.spot_trace import (
    QUICK_TRACE,
    TRACE,
    Event,
    Trace,
    event_costs,
    progress,
    steps_per_second,
    useful_steps,
)
from harness import waiting
from harness.step_log import Step
from harness.waiting import WaitFailed

MODES: dict[str, type[SpotSystem]] = {"reknit": SpotRing, "reknit-restart": SpotRestart}
PEERS: dict[str, type[SpotSystem]] = {"torchrun": SpotTorchrun, "torchft": SpotTorchft}
SYSTEMS = MODES | PEERS
WARMUP_SECONDS = 10.0
"""The shortest warmup. reknit's lasts until its standbys are ready."""
BASELINE_SECONDS = 15.0
"""Seconds of training in which the failure-free rate is measured."""
RECOVERED_STEPS = 5
"""New steps on all existing nodes, after which a system has recovered from an event."""
AUDITED_STEPS = 18
"""The same after a return in ring mode, which audits a new worker up to its 16th step."""
KILL_DELAY = 5.0
"""The longest random delay of a kill. Without it, all kills would repeat equally many steps."""
MIN_RESTART_GOODPUT = 0.62
MIN_RATIOS = {
    ("reknit", "torchrun", "goodput"): 1.5,
    ("reknit", "torchft", "goodput"): 0.9,
    ("reknit", "torchft", "useful_samples_per_s"): 0.84,
    ("reknit-restart", "torchrun", "goodput"): 1.5,
    ("reknit-restart", "torchft", "goodput"): 0.75,
}
GLOBAL_BATCH = spot_systems.MICRO_BATCHES * spot_systems.MICRO_BATCH


class Replay:
    """Applies the events of a trace to a system.

    Attributes:
        trace: The trace, including the events that `extend` has added.
        start: The wall-clock time at which the trace starts.
    """

    def __init__(self, system: SpotSystem, trace: Trace) -> None:
        self.trace = trace
        self.start = time.time()
        self.unexpected_exits = 0
        self._system = system
        self._present = set(range(trace.nodes))
        self._applied = 0

    def run(self) -> None:
        """Continue until the end of the trace."""
        system = self._system
        while (now := time.time() - self.start) < self.trace.seconds:
            for action in self.trace.actions()[self._applied :]:
                if action.at <= now:
                    self._apply(action)
            # A scheduler would restart a crashed launcher, so a crash must not cost a node for the
            # rest of the trace.
            for node in [system.nodes[index] for index in self._present]:
                if not system.launchers[node].is_running:
                    self.unexpected_exits += 1
                    system.sandbox.kill(node)
                    system.restore(node)
            time.sleep(0.02)

    def extend(self, count: int) -> None:
        """Add events until each kind has occurred `count` times.

        Raises:
            WaitFailed: If the system does not recover from an event.
        """
        self._run_until_recovered()
        while event := self.trace.next_event(count):
            if event.kind == "kill":
                event = replace(event, at=event.at + random.uniform(0, KILL_DELAY))
            self.trace = replace(self.trace, events=(*self.trace.events, event))
            self._run_until_recovered()

    def _run_until_recovered(self) -> None:
        event, last_action = self.trace.events[-1], self.trace.actions()[-1]
        nodes = self.trace.available(last_action.at)
        is_audited = event.kind == "return" and type(self._system) is SpotRing

        def has_recovered() -> bool:
            steps = useful_steps(self._system.reader.read())
            count = sum(step.time > self.start + event.at and step.nodes == nodes for step in steps)
            return count >= (AUDITED_STEPS if is_audited else RECOVERED_STEPS)

        while self._applied < len(self.trace.actions()) or not has_recovered():
            if self.trace.seconds > event.at + WHOLE_WITHIN:
                raise WaitFailed(f"no recovery within {WHOLE_WITHIN:g} s after {event}")
            self.trace = replace(self.trace, seconds=self.trace.seconds + 0.5)
            self.run()

    def _apply(self, action: Event) -> None:
        system, node = self._system, self._system.nodes[action.node]
        self._applied += 1
        if action.kind == "return":
            system.restore(node)
            self._present.add(action.node)
            return
        self._present.discard(action.node)
        if action.kind == "notice":
            system.launchers[node].process.terminate()
        else:
            system.sandbox.kill(node)
            system.launchers[node].wait()


def summary(records: list[Step], trace: Trace, extended: Trace, start: float) -> dict[str, Any]:
    """Return the results of a system whose replay started at the wall-clock time `start`."""
    steps = useful_steps(records)
    baseline = [step for step in steps if start - BASELINE_SECONDS <= step.time <= start]
    rate = steps_per_second(steps, start - BASELINE_SECONDS, start)
    if not rate or statistics.median(step.nodes for step in baseline) != trace.nodes:
        return {"error": "the system did not train on all nodes before the trace"}
    curve = [progress(records, start, start + second) for second in range(int(trace.seconds) + 1)]
    return {
        "goodput": round(curve[-1] / trace.seconds / rate, 4),
        "useful_samples_per_s": round(curve[-1] / trace.seconds * GLOBAL_BATCH, 1),
        "failure_free_samples_per_s": round(rate * GLOBAL_BATCH, 1),
        "events": [asdict(cost) for cost in event_costs(steps, extended, start)],
        "useful_seconds": [round(count / rate, 2) for count in curve],
    }


def measure(name: str, trace: Trace, events: int, directory: Path) -> dict[str, Any]:
    """Run one system through the warmup, the failure-free period and the trace."""
    with workspace(directory) as sandbox:
        system = SYSTEMS[name](sandbox, trace)

        def all_nodes_train() -> bool:
            return any(step.nodes == trace.nodes for step in useful_steps(system.reader.read()))

        try:
            system.start()
            waiting.until(all_nodes_train, f"{trace.nodes} training nodes", WHOLE_WITHIN, every=0.2)
            time.sleep(WARMUP_SECONDS)
            if isinstance(system, SpotRing):
                standbys.wait_until_ready(system.job)
        except WaitFailed as error:
            _log((directory / "printed.log").read_text(errors="replace")[-2000:])
            return {"error": str(error)}
        time.sleep(BASELINE_SECONDS)
        replay = Replay(system, trace)
        replay.run()
        results: dict[str, Any] = {}
        try:
            replay.extend(events)
        except WaitFailed as error:
            results["incomplete"] = str(error)
        time.sleep(1.0)  # The step in progress must complete, or it would count as a stall.
        system.stop()
    results |= summary(system.reader.read(), trace, replay.trace, replay.start)
    results |= {"unexpected_exits": replay.unexpected_exits, "settings": system.settings}
    if isinstance(system, SpotTorchrun):
        saves = [json.loads(line) for line in (system.steps / "saves.log").read_text().splitlines()]
        results["checkpoint"] = {
            key: round(statistics.median(save[key] for save in saves), 3) for key in saves[0]
        }
    if isinstance(system, SpotTorchft):
        results["version"] = system.environment.version(system.python)
    return results


def misses(systems: dict[str, dict[str, Any]]) -> list[str]:
    """Return a message for each system without a result, and for each missed target."""
    goodput = {
        name: results["goodput"] for name, results in systems.items() if "goodput" in results
    }
    messages = [
        f"{name} was not measured: {systems[name]['error']}"
        for name in systems
        if name not in goodput
    ]
    if (restart := goodput.get("reknit-restart", MIN_RESTART_GOODPUT)) < MIN_RESTART_GOODPUT:
        messages.append(
            f"the goodput of reknit-restart is {restart}, below the target of {MIN_RESTART_GOODPUT}"
        )
    for (mode, peer, key), limit in MIN_RATIOS.items():
        if {mode, peer} <= goodput.keys() and systems[mode][key] < limit * systems[peer][key]:
            messages.append(
                f"{key} of {mode} is {systems[mode][key]}, which is below {limit:g} times the "
                f"{systems[peer][key]} of {peer}"
            )
    messages += [
        f"{name} has too few events: {results['incomplete']}"
        for name, results in systems.items()
        if "incomplete" in results
    ]
    return messages


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--quick", action="store_true", help="replay only the first half of the trace"
    )
    parser.add_argument(
        "--events", type=int, default=5, help="minimum number of events of each kind"
    )
    parser.add_argument(
        "--systems",
        default=",".join(SYSTEMS),
        help="comma-separated systems to measure and compare",
    )
    parser.add_argument(
        "--torchft-python",
        type=Path,
        metavar="PATH",
        help="Python interpreter that has torchft installed",
    )
    parser.add_argument(
        "--keep",
        type=Path,
        metavar="DIR",
        help="keep each system's logs in a new subdirectory of DIR",
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    if unknown := sorted(set(args.systems.split(",")) - SYSTEMS.keys()):
        parser.error(f"unknown systems {', '.join(unknown)}; choose from {', '.join(SYSTEMS)}")
    trace = QUICK_TRACE if args.quick else TRACE
    document: dict[str, Any] = {"machine": machine.describe(), "trace": asdict(trace)}
    document["upper_bound"] = round(trace.capacity(trace.seconds) / trace.seconds, 4)
    systems: dict[str, dict[str, Any]] = {}
    with tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as temporary:
        for name in args.systems.split(","):
            try:
                if name == "torchft":
                    SpotTorchft.python = SpotTorchft.environment.python(args.torchft_python)
            except peer_environments.NotInstalled as error:
                systems[name] = {"error": str(error)}
                continue
            systems[name] = measure(
                name, trace, args.events, Path(args.keep or temporary, name).absolute()
            )
            _log(
                f"{name}: "
                f"{json.dumps({k: v for k, v in systems[name].items() if k != 'useful_seconds'})}"
            )
    document |= {"systems": systems, "misses": misses(systems)}
    if args.json:
        print(json.dumps(document, indent=2))
    else:
        print(f"upper bound: {document['upper_bound']:.1%}")
        for name, results in systems.items():
            if "goodput" in results:
                print(
                    f"{name}: {results['goodput']:.1%} of {results['failure_free_samples_per_s']} "
                    "samples per second"
                )
    for miss in document["misses"]:
        _log(f"missed: {miss}")
    return 1 if document["misses"] else 0


def _log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
