"""A job in which one worker is much slower than the others."""

from __future__ import annotations

from harness.sandbox import Sandbox
from harness.step_log import StepLog
from harness.waiting import TIMEOUT, until
from support.runs.step_notes import SCRIPT, assert_matches_baseline


def test_slow_worker_gets_fewer_slots_and_the_next_run_starts_with_that_assignment(
    sandbox: Sandbox,
) -> None:
    notes = StepLog(sandbox.directory)
    sandbox.script(
        "train.py",
        SCRIPT.replace("time.sleep(pace)", "time.sleep(pace * (40 if ring.id == 'n-2' else 1))"),
    )
    command = (
        "run",
        "--ring",
        "--job=t",
        "--node=n",
        "--nproc-per-node=3",
        "train.py",
        ".",
        "0.02",
        "100000",
        "-1",
    )

    def slots_of_slow_worker() -> list[int]:
        return [step.slots for step in notes.read() if step.worker == "n-2"]

    sandbox.call("up")
    run = sandbox.start(*command)
    until(
        lambda: slots_of_slow_worker()[-3:] == [1, 1, 1],
        "the slow worker has one slot",
        TIMEOUT,
        0.1,
    )
    sandbox.call("stop", "--job=t")
    run.wait(TIMEOUT)

    steps_of_first_run = len(slots_of_slow_worker())
    run = sandbox.start(*command)
    until(lambda: len(slots_of_slow_worker()) > steps_of_first_run, "the next run", TIMEOUT, 0.1)
    plan = [
        row["event"]
        for row in sandbox.json("events", "--job=t")
        if row["event"]["kind"] == "shards.planned"
    ][-1]
    assert [one["end"] - one["first"] for one in plan["ranges"] if one["worker"] == "n-2"] == [1]
    sandbox.call("stop", "--job=t")
    run.wait(TIMEOUT)
    assert_matches_baseline(notes, sandbox.directory)
    assert sandbox.json("ledger", "verify", "--job=t")["ok"]
