"""Runs an unchanged Trainer in ring mode under random faults, and compares its files.

Each round trains workloads/soak_trainer.py to its end on one node with three workers. The faults
strike in steps, evaluations, logs and saves, and the last one after the training. They kill,
suspend, drain and scale workers, kill the broker or a service, or end the command, which is then
repeated. The weights, the logs, the callbacks' state and all checkpoints must equal those of an
undisturbed run with one worker.

A round with an odd seed has three nodes on loopback addresses instead, which meet through the
checkpoint directory. Most of its faults kill or preempt the *host*, which is the node that runs the
control plane, and a new node replaces it.

With `--gpu`, the workers use GPUs with their default kernels, or the CUDA emulator. The numbers in
the logs and results must then be within 2% of the undisturbed run, whose weights differ.

Rounds start until the time is up. A seed always gives the same faults at the same steps. The exit
status is 1 if any check fails, in which case the directory is kept.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import random
import secrets
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

from benchlib.job import NAME, SCRIPTS, workspace
from benchlib.soak.trainer_output import describe, differences
from harness.job import Job
from harness.processes import SERVICES, send_signal, service_process
from harness.sandbox import Command, Sandbox
from harness.waiting import WaitFailed, until
from reknit.checkpoint.broker_records import DIRECTORY_GROUP, BrokerRecords

WORKERS = 3
NODE = "node"
INTERVAL = 7  # The steps of an epoch, and between two evaluations and saves.
_BY_STEPS = {"eval_strategy": "steps", "eval_steps": INTERVAL, "save_steps": INTERVAL}
VARIANTS = (
    _BY_STEPS | {"max_steps": 84, "save_total_limit": 2},
    {"max_steps": 84, "save_total_limit": 1, "eval_strategy": "epoch", "save_strategy": "epoch"},
    _BY_STEPS | {"max_steps": 400, "save_total_limit": 3, "early_stopping": [10, 0.05]},
)
# The places of the script, with the number of steps after which each one recurs.
PLACES = {"step": 1, "optimizer": 1, "step_end": 1, "log": 2} | dict.fromkeys(
    ("evaluation", "evaluated", "save", "weights_saved", "saved"), INTERVAL
)
ACTIONS = {
    "kill main": 6,
    "kill other": 2,
    "kill two": 3,
    "kill all": 1,
    "suspend main": 3,
    "suspend other": 1,
    "drain main": 2,
    "scale": 1,
    "sigterm": 1,
    "kill broker": 1,
    "kill service": 1,
}
"""The weight of each action during the training."""
FINAL_PLACES = ("train_end", "after", "last_line")
FINAL_ACTIONS = ("kill main", "kill two", "kill all", "suspend main", "kill broker", "exception")
NODE_ACTIONS = {
    "kill host": 5,
    "preempt host": 4,
    "kill main": 2,
    "suspend main": 1,
    "kill broker": 1,
}
FINAL_NODE_ACTIONS = ("kill host", "kill main")
STALL_SECONDS = 180.0
TOLERANCE = 0.02


class Fault(NamedTuple):
    step: int
    place: str
    action: str


def plan_faults(rng: random.Random, steps: int, count: int, kind: type[Round]) -> list[Fault]:
    """Return at most `count` faults at different moments, the last of them after the training."""
    actions = {}
    for _ in range(count - 1):
        place = rng.choice(list(PLACES))
        step = rng.randrange(PLACES[place], steps, PLACES[place])
        (actions[step, place],) = rng.choices(list(kind.actions), list(kind.actions.values()))
    action = rng.choice(kind.final_actions)
    actions[steps, "after" if action == "exception" else rng.choice(FINAL_PLACES)] = action
    return sorted(Fault(*moment, action) for moment, action in actions.items())


class Round:
    """One training from its first command to its end."""

    actions = ACTIONS
    final_actions: tuple[str, ...] = FINAL_ACTIONS

    def __init__(self, sandbox: Sandbox, variant: dict[str, Any], rng: random.Random) -> None:
        self.delivered: list[Fault] = []
        self._sandbox = sandbox
        self._directory = sandbox.directory
        self._variant = variant
        self._rng = rng
        self._job = Job(sandbox, NAME)
        self._job.variables = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
        if "transport" in variant:
            self._job.variables["REKNIT_TRANSPORT"] = variant["transport"]

    def run(self, workers: int, faults: list[Fault]) -> dict[str, Any]:
        """Train to the end, and describe the output. A wrong exit or a stall is a `WaitFailed`."""
        holds = self._directory / "holds"
        for number, fault in enumerate(faults):
            holds.mkdir(exist_ok=True)
            (holds / f"{fault.place}-{fault.step}").write_text(str(number))
        self._launch(workers)
        while True:
            until(
                lambda: any(holds.glob("reached-*")) or self._job.has_ended(),
                "the next fault or the end of the job",
                STALL_SECONDS,
            )
            if not (reached := next(holds.glob("reached-*"), None)):
                break
            fault = faults[int(reached.read_text())]
            print(f"step {fault.step}, {fault.place}: {fault.action}", file=sys.stderr)
            self._maybe_wait_for_replacements()
            if self._inject(fault.action, reached):
                self.delivered.append(fault)
        self._expect_exit(0)
        until(lambda: not self._sandbox.alive(), "all processes to exit")
        return describe(self._directory / "out", is_exact="transport" not in self._variant)

    def _launch(self, workers: int) -> None:
        self._size = workers
        self._launcher = self._start_node(NODE, f"--nproc-per-node={workers}")

    def _start_node(self, node: str, *flags: str, **options: Any) -> Command:
        script = SCRIPTS / "soak_trainer.py", json.dumps(self._variant)
        arguments = "--ring", "--attach", "--slots=4", *flags, *script
        return self._job.launch(*arguments, node=node, **options)

    def _expect_exit(self, *codes: int) -> None:
        if (code := self._launcher.wait(STALL_SECONDS)) not in codes:
            raise WaitFailed(f"the command has exited with {code} instead of {codes[0]}")

    def _workers(self) -> list[int]:
        """Return the processes that have reached `train()`."""
        return [pid for pid in self._sandbox.alive() if (self._directory / f"ready-{pid}").exists()]

    def _maybe_wait_for_replacements(self) -> None:
        if self._rng.random() < 0.7:  # Otherwise the fault overlaps with the previous recovery.
            with contextlib.suppress(WaitFailed):
                until(lambda: len(self._workers()) >= self._size, "the replacements", 20.0, 0.1)

    def _inject(self, action: str, reached: Path) -> bool:
        """Inject a fault, release the main process, and return whether the fault had a target."""
        rng, sandbox = self._rng, self._sandbox
        main = int(reached.name.removeprefix("reached-"))
        others = [pid for pid in self._workers() if pid != main]
        other = [others[int(choice * len(others))]] if (choice := rng.random()) and others else []
        victims = {"main": [main], "other": other, "two": [main, *other], "all": [main, *others]}

        match action.split():
            case ["kill", "broker"]:
                send_signal(signal.SIGKILL, *sandbox.pids("nats-server"))
            case ["kill", "service"]:
                send_signal(signal.SIGKILL, *sandbox.pids(service_process(rng.choice(SERVICES))))
            case ["kill", target]:
                reached.unlink()
                time.sleep(rng.choice([0.0, rng.uniform(0.0, 0.02)]))  # For example, in a write.
                send_signal(signal.SIGKILL, *victims[target])
            case ["suspend", target]:
                send_signal(signal.SIGSTOP, *victims[target])
                reached.unlink()
                time.sleep(rng.choice([1, 3, 6, 15]))
                send_signal(signal.SIGCONT, *victims[target])
            case ["drain", _]:
                title = sandbox.processes().get(main, "")
                if name := title.partition(f"{NAME}/")[2].partition(" ")[0]:
                    self._job.start_command(NODE, "drain", "--job", NAME, name, "--replace")
            case ["scale"]:
                self._size = rng.choice([2, 3, 4])
                self._job.call("scale", str(self._size))
            case ["sigterm"]:
                self._launcher.signal(signal.SIGTERM)
                # A further hold would outlast the grace period.
                holds = reached.parent.rename(self._directory / "paused")
                (holds / reached.name).unlink()
                self._expect_exit(128 + signal.SIGTERM, 0)
                holds.rename(reached.parent)
                if self._launcher.wait():  # Otherwise the training has ended first.
                    self._launch(WORKERS)
            case ["exception"]:
                sandbox.open("fail")
                reached.unlink()
                self._expect_exit(1)
                (self._directory / "fail").unlink()
                self._launch(WORKERS)
        reached.unlink(missing_ok=True)
        return True


class RoundWithNodes(Round):
    """A training with one worker on each node."""

    actions = NODE_ACTIONS
    final_actions = FINAL_NODE_ACTIONS

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._checkpoint_dir = str(self._directory / "runs")
        self._lost: set[str] = set()
        self._job.variables["REKNIT_SECRET"] = secrets.token_hex(32)

    def _launch(self, workers: int) -> None:
        self._size = workers
        for _ in range(workers):
            self._add_node()

    def _add_node(self) -> None:
        number = len(self._job.launchers)
        node = f"{NODE}{number}"
        self._start_node(
            node,
            f"--nnodes=1:{self._size}",
            f"--checkpoint-dir={self._checkpoint_dir}",
            f"--local-addr=127.0.0.{2 + number}",
            variables={"REKNIT_HOME": str(self._sandbox.home / node)},
            log=self._directory / f"{node}.log",
        )

    def _expect_exit(self, *codes: int) -> None:
        for node, launcher in self._job.launchers.items():
            if (code := launcher.wait(STALL_SECONDS)) not in codes and node not in self._lost:
                raise WaitFailed(f"{node} has exited with {code} instead of {codes[0]}")

    def _host(self) -> str | None:
        """Return the node that runs the control plane, unless a takeover is pending."""
        record = BrokerRecords(self._checkpoint_dir, NAME, DIRECTORY_GROUP).latest()
        return record.node if record and record.node not in self._lost else None

    def _inject(self, action: str, reached: Path) -> bool:
        if not action.endswith("host"):
            return super()._inject(action, reached)
        # A preempted host cannot leave while its worker is held, so the fault may find no host.
        with contextlib.suppress(WaitFailed):
            until(self._host, "a takeover", 20.0, 0.1)
        if host := self._host():
            self._lost.add(host)
            if action == "kill host":
                self._job.kill_node(host)
            else:
                self._job.launchers[host].signal(signal.SIGTERM)
            self._add_node()
        reached.unlink(missing_ok=True)
        return bool(host)


def soak(args: argparse.Namespace, directory: Path) -> dict[str, Any]:
    """Run rounds until the time is up or one has failed, and return the report."""
    started = time.monotonic()
    references: dict[int, dict[str, Any]] = {}
    delivered: list[Fault] = []
    misses: list[str] = []
    for seed in itertools.count(args.seed):
        rng = random.Random(seed)
        variant = seed % len(VARIANTS)
        options = VARIANTS[variant] | ({"transport": args.gpu} if args.gpu else {})
        if variant not in references:
            with workspace(directory / f"reference-{variant}") as sandbox:
                references[variant] = Round(sandbox, options, rng).run(1, [])
        expected = references[variant]
        kind = RoundWithNodes if seed % 2 else Round
        faults = plan_faults(rng, expected["result.json: steps"], args.faults, kind)
        print(f"round with seed {seed}: {VARIANTS[variant]}", file=sys.stderr)
        with workspace(directory / f"round-{seed}") as sandbox:
            disturbed = kind(sandbox, options, rng)
            try:
                misses += differences(
                    expected, disturbed.run(WORKERS, faults), TOLERANCE if args.gpu else 0
                )
            except WaitFailed as error:
                misses.append(str(error))
        delivered += disturbed.delivered
        if not disturbed.delivered:
            misses.append("no fault was delivered")
        if misses or time.monotonic() - started >= args.minutes * 60:
            break
    return {
        "seed": args.seed,
        "rounds": seed - args.seed + 1,
        "faults": len(delivered),
        "seconds": round(time.monotonic() - started),
        "faults_by_kind": dict(sorted(Counter(fault.action for fault in delivered).items())),
        "faults_by_moment": dict(sorted(Counter(fault.place for fault in delivered).items())),
        "misses": misses,
    }


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--minutes", type=float, default=10.0, help="time in which rounds start (default: 10)"
    )
    parser.add_argument(
        "--seed",
        type=int,
        default=secrets.randbelow(10**6),
        help="seed of the first round; each further round adds 1 (default: a random seed)",
    )
    parser.add_argument("--faults", type=int, default=10, help="faults per round (default: 10)")
    parser.add_argument(
        "--gpu", choices=("tcp", "nccl", "auto"), help="use GPUs with this transport"
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()

    directory = Path(tempfile.mkdtemp(prefix="soak-"))
    print(f"the logs are in {directory}", file=sys.stderr)
    report = soak(args, directory)
    lines = (f"{key}: {value}" for key, value in report.items())
    print(json.dumps(report, indent=2) if args.json else "\n".join(lines))
    if not report["misses"]:
        shutil.rmtree(directory)
        return 0
    seed = args.seed + report["rounds"] - 1
    replay = f"python bench/soak_trainer.py --minutes 0 --faults {args.faults} --seed {seed}"
    if args.gpu:
        replay += f" --gpu {args.gpu}"
    print(f"seed {seed} failed; to reproduce: {replay}", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
