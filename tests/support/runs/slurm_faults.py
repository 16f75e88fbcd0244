"""The faults that a job must survive under Slurm, for the tests and for `bench/slurm.py`.

Each scenario has its own cluster, in which several jobs meet the same fault side by side.
"""

from __future__ import annotations

import bisect
import itertools
import re
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from harness.waiting import until
from support.runs.slurm_job import CHECKPOINT_STEPS, STEPS, STUCK_AFTER, Job, Recipe
from support.servers.slurm import FINAL_STATES, Slurm, cluster

FAULT_STEP = CHECKPOINT_STEPS * 3 // 2
RECOVERY_STEPS = 8  # More than a node with an ECC error completes.
# torchrun never recovers from some faults. It gets at least as long as reknit has needed.
TORCHRUN_SECONDS = 300
TORCHRUN_REQUEUES = 2

Fault = Callable[[Slurm, list[Job]], None]


@dataclass(frozen=True)
class Expected:
    """How Slurm must record a job of reknit."""

    requeues: int = 0
    excluded: str = "(null)"
    states: tuple[str, ...] = ("COMPLETED",)


@dataclass(frozen=True)
class Scenario:
    title: str
    faults: list[Fault]  # Each follows the recovery from the previous one.
    jobs: dict[Recipe, Expected]
    initial_files: tuple[str, ...] = ()
    steps: int = 100  # A fault that takes effect slowly needs more.
    is_comparable: bool = True  # torchrun can meet the same faults.


def create(*files: str) -> Fault:
    def inject(_slurm: Slurm, jobs: list[Job]) -> None:
        for job in jobs:
            job.touch(*files)

    return inject


def hang(*nodes: str) -> Fault:
    def inject(_slurm: Slurm, jobs: list[Job]) -> None:
        for job in jobs:
            step = job.notes("step")[-1].value + 3  # All ranks hang after the same collective.
            for node in nodes:
                (job.directory / f"{node}.hang").write_text(str(step))

    return inject


def power_off(node: str) -> Fault:
    return lambda slurm, _jobs: slurm.power_off(node)


def cut(node: str) -> Fault:
    return lambda slurm, _jobs: slurm.cut(node)


def drain(slurm: Slurm, jobs: list[Job]) -> None:
    for job in jobs:
        slurm("reknit", "drain", f"--job={job.name}", "n1")


def preempt(slurm: Slurm, _jobs: list[Job]) -> None:
    slurm("sbatch", "-phigh", "-N4", "-o/dev/null", "--wrap=true")


def reach_time_limit(slurm: Slurm, jobs: list[Job]) -> None:
    def have_all_been_requeued() -> bool:
        for job in list(running):
            if job.show()["JobState"] != "RUNNING":  # The next allocation gets the full time.
                slurm("scontrol", "update", "job", job.id, "TimeLimit=60", user="root")
                running.remove(job)
        return not running

    running = list(jobs)
    for job in jobs:
        job.approach_time_limit()
    until(have_all_been_requeued, "the requeues", every=2.0)


TORCHRUN = Recipe("torchrun", loop="own")
PLAIN = Recipe()
SPARE = Recipe("spare", has_spare=True)
RING = Recipe("ring", loop="ring")
CHECK = "--health-check='test ! -e '$PWD/$SLURM_JOB_NAME'/$(hostname).ecc'"
STUCK = f"--stuck-after={STUCK_AFTER}"
IN_PLACE, REQUEUED, WITHOUT_N2 = Expected(), Expected(1), Expected(1, "n2")

SCENARIOS = {
    "dead-node": Scenario(
        "The second node dies",
        [power_off("n2")],
        {PLAIN: REQUEUED, SPARE: IN_PLACE, RING: REQUEUED},
    ),
    "dead-first-node": Scenario("The first node dies", [power_off("n1")], {PLAIN: REQUEUED}),
    "cut-link": Scenario("The second node's link is cut", [cut("n2")], {PLAIN: REQUEUED}),
    "cut-first-link": Scenario("The first node's link is cut", [cut("n1")], {PLAIN: REQUEUED}),
    "ecc": Scenario(
        "ECC errors five steps after each start",
        [create("n2.ecc")],
        {PLAIN: WITHOUT_N2, SPARE: IN_PLACE, Recipe("health-check", CHECK): WITHOUT_N2},
    ),
    "ecc-at-restart": Scenario(
        "An ECC error, and then one at each start",
        [create("n2.ecc", "n2.ecc-at-start")],
        {Recipe(options="--exclude=n3"): Expected(1, "n2,n3")},
    ),
    "ecc-at-first-start": Scenario(
        "ECC errors from the first start", [], {PLAIN: WITHOUT_N2}, ("n2.ecc-at-start", "go")
    ),
    "busy": Scenario("A GPU becomes unavailable", [create("n2.busy")], {PLAIN: WITHOUT_N2}),
    "unkillable-rank": Scenario(
        "A rank cannot be killed",
        [create("n2.unkillable")],
        {
            Recipe(flags=STUCK): WITHOUT_N2,
            replace(SPARE, flags=STUCK): Expected(states=("COMPLETED", "FAILED")),
        },
    ),
    "hung-rank": Scenario("One rank hangs", [hang("n2")], {Recipe(flags=STUCK): IN_PLACE}),
    "hung-job": Scenario("All ranks hang", [hang("n1", "n2")], {Recipe(flags=STUCK): IN_PLACE}),
    "slow-node": Scenario(
        "The first node is three times slower",
        [create("n1.slow")],
        {replace(SPARE, flags="--predict-failures=act"): IN_PLACE},
        steps=STEPS,
    ),
    "drain": Scenario(
        "`reknit drain` of the first node",
        [drain],
        {SPARE: IN_PLACE, Recipe("one-node", nodes=1, has_spare=True): IN_PLACE},
        steps=STEPS,
        is_comparable=False,
    ),
    "time-limit": Scenario(
        "The time limit",
        [reach_time_limit],
        {PLAIN: REQUEUED, Recipe("one-node", nodes=1): REQUEUED, RING: REQUEUED},
        steps=STEPS,
    ),
    "preemption": Scenario(
        "A preemption",
        [preempt],
        {PLAIN: REQUEUED, Recipe("attach", "--attach", loop="lightning"): REQUEUED},
        steps=STEPS,
    ),
    "sequence": Scenario(
        "ECC errors, a preemption and a dead first node in sequence",
        [create("n2.ecc"), preempt, power_off("n1")],
        {PLAIN: Expected(3, "n2")},
        steps=STEPS,
        is_comparable=False,
    ),
}


def run(scenario: Scenario, *, with_torchrun: bool = False) -> dict[str, dict[str, Any]]:
    """Return what each job has lost, and the `problems` that make the scenario fail."""
    recipes = list(scenario.jobs)
    if with_torchrun and scenario.is_comparable:
        recipes.append(TORCHRUN)
    with cluster() as slurm:
        jobs = [
            Job(slurm, recipe, *scenario.initial_files, steps=scenario.steps) for recipe in recipes
        ]
        if scenario.faults:
            for job in jobs:
                job.wait_until_ready()
            create("go")(slurm, jobs)
            for job in jobs:
                job.wait_for_step(FAULT_STEP)

        first_fault_at = fault_at = time.time()
        for number, fault in enumerate(scenario.faults):
            if number:
                until(
                    lambda at=fault_at: all(_has_recovered(j, at) for j in jobs), "steps", every=2
                )
            fault_at = time.time()
            fault(slurm, jobs)

        results = _follow_to_end(jobs, first_fault_at, fault_at)
        for job in jobs:
            result, expected = results[job.name], scenario.jobs.get(job.recipe)
            result |= {"state": job.show()["JobState"], "requeues": int(job.show()["Restarts"])}
            result["problems"] = _problems(job, expected, result) if expected else []
        return results


def _follow_to_end(jobs: list[Job], first_fault_at: float, fault_at: float) -> dict[str, Any]:
    """Measure each job when it has recovered, and then let it finish at full speed."""
    results: dict[str, dict[str, Any]] = {job.name: {} for job in jobs}
    running = list(jobs)

    def have_all_ended() -> bool:
        for job in list(running):
            fields, result = job.show(), results[job.name]
            if not result and _has_recovered(job, fault_at):
                result |= _losses(job, first_fault_at)
                job.touch("hurry")
            if fields["JobState"] in FINAL_STATES:
                running.remove(job)
            elif job.recipe == TORCHRUN and not result:
                waited = round(time.time() - fault_at)
                is_late = running == [job] and waited > TORCHRUN_SECONDS
                if is_late or int(fields["Restarts"]) >= TORCHRUN_REQUEUES:
                    result["canceled_after_s"] = waited
                    job.touch("canceled")
                    job.slurm("scancel", job.id)
                    running.remove(job)
        return not running

    until(have_all_ended, "the end of all jobs", 900, every=2.0)
    return results


def _has_recovered(job: Job, fault_at: float) -> bool:
    """Return whether the script has started again since a fault, and trains steadily."""
    started_at = max((note.time for note in job.notes("start")), default=0.0)
    steps = {note.value for note in job.notes("step") if note.time > started_at}
    return started_at > fault_at and len(steps) >= RECOVERY_STEPS


def _losses(job: Job, fault_at: float) -> dict[str, int]:
    """Return the repeated steps, and the delay compared with a job that has kept its pace."""
    starts = sorted(note.time for note in job.notes("start"))
    # All ranks note each step, which counts once for each attempt.
    unique = {(bisect.bisect(starts, note.time), note.value): note for note in job.notes("step")}
    steps = list(unique.values())
    pace = statistics.median(b.time - a.time for a, b in itertools.pairwise(steps[:FAULT_STEP]))
    before = [note for note in steps if note.time < fault_at]
    since, first = (before[-1].time, before[-1].value) if before else (fault_at, -1)
    last = steps[-1]
    return {
        "steps": len(steps) - last.value - 1,
        "seconds": round(last.time - since - (last.value - first) * pace),
    }


def _problems(job: Job, expected: Expected, result: dict[str, Any]) -> list[str]:
    excluded = job.show()["ExcNodeList"]
    # Once a node has resumed a ring, a slower peer may wait for its new lease until it joins.
    waits = re.sub(r"(?s)was interrupted; resuming.*?ring restarted", "", job.log())
    checks = {
        "the weights are not those of torchrun": job.has_exact_weights(),
        "the job did not restart after the fault": "steps" in result,
        # A job that starts over also ends with the right weights.
        "the job repeated too many steps": result.get("steps", 0) <= CHECKPOINT_STEPS,
        f"the state is {result['state']}": result["state"] in expected.states,
        f"the job was requeued {result['requeues']} times": result["requeues"] == expected.requeues,
        f"the job excludes {excluded}": excluded == expected.excluded,
        "the job waited for its own leases": "waiting for the previous run" not in waits,
        "the log reports a missing service": "service is not responding" not in job.log(),
    }
    return [problem for problem, is_fine in checks.items() if not is_fine]
