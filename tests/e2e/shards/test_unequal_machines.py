"""A real job with a worker that is slower than the others: it has fewer slots, and no bit is another."""

from __future__ import annotations

import pytest

from support.agents import until
from support.launchers import Place
from support.runs.jobs import PATIENCE, Job
from support.runs.step_notes import SCRIPT, Step

SLOW = SCRIPT.replace("time.sleep(pace)", "time.sleep(pace * (1 if ring.id < 'n-2' else 40))")


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_slow_worker_has_fewer_slots_and_has_them_from_the_first_step_on_in_the_next_run(place: Place) -> None:
    job = Job(place, "j", script=SLOW)

    def of_the_slow_one() -> list[Step]:
        return [s for s in job.steps() if s.worker == "n-2"]

    def share() -> int:
        last = job.events("shards.planned")[-1]["ranges"][-1]
        return int(last["end"] - last["first"])

    job.up()
    job.node("n", "--nproc-per-node", "3")
    until(lambda: [s.slots for s in of_the_slow_one()[-3:]] == [1, 1, 1], "that the slow one has one slot", PATIENCE)
    assert share() == 1
    job.stop()
    before = len(of_the_slow_one())
    job.node("n", "--nproc-per-node", "3")
    until(lambda: len(of_the_slow_one()) > before, "the next run", PATIENCE)
    assert share() == 1
    job.stop()
    job.check()
