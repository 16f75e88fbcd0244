"""The files of infra/slurm and the provider, under a real Slurm. REKNIT_PREEMPTIONS: how often a node is taken."""

from __future__ import annotations

import itertools
import json
import os
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.agents import until
from support.ring.breaks import record
from support.runs.step_notes import SCRIPT, Notes, all_calm, together
from support.servers.slurm import ADDRESS, Slurm, cluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

FILES = Path(__file__).parents[3] / "infra" / "slurm"
PREEMPTIONS = int(os.environ.get("REKNIT_PREEMPTIONS", "10"))


@pytest.fixture
def slurm() -> Iterator[Slurm]:
    with cluster() as made:
        (made.folder / "train.py").write_text(SCRIPT)
        yield made


def script(slurm: Slurm, epochs: int, name: str = "steps") -> tuple[Notes, list[object]]:
    (slurm.folder / name).mkdir()
    (slurm.folder / name).chmod(0o777)
    return Notes(slurm.folder / name), ["train.py", name, 0.04, epochs, -1]


def events(slurm: Slurm, kind: str) -> list[dict[str, Any]]:
    rows = json.loads(slurm("reknit", "events", "--job=t", "--json"))
    return [row["event"] for row in rows if row["event"]["kind"] == kind]


def undisturbed(slurm: Slurm) -> None:
    assert [w["reason"] for w in events(slurm, "world.changed")[1:] if not w["planned"]] == []
    assert events(slurm, "ring.broken") == []
    assert sum(e["computed_again"] for e in events(slurm, "shards.committed")) == 0


def test_a_job_of_higher_priority_takes_a_node_and_gives_it_back(slurm: Slurm, tmp_path: Path) -> None:
    notes, train = script(slurm, 100_000)
    slurm("reknit", "up", "--host", ADDRESS)
    slurm("sbatch", "-Jt", "--array=1-3", FILES / "elastic.sbatch", "--last-call=120", *train)
    together(notes, 3)
    for turn in range(PREEMPTIONS):
        slurm("sbatch", "-Jurgent", "-phigh", "-o/dev/null", "--wrap=true")
        together(notes, 2)
        until(
            lambda n=turn + 1: slurm.states("urgent") == ["COMPLETED"] * n, "the other job has had its node", 120, 0.5
        )
        together(notes, 3)
    undisturbed(slurm)
    slurm("reknit", "stop", "--job=t")
    until(lambda: not slurm("squeue", "-h"), "an empty queue", 120, 0.5)
    slurm("reknit", "ledger", "verify", "--job=t")
    all_calm(notes, tmp_path)
    # the gap: how much longer than a step of two nodes the steps round a change of the world took
    firsts = sorted({s.step: s for s in sorted(notes.read(), key=lambda s: -s.time)}.values(), key=lambda s: s.step)
    took = [(b.generation, b.time - a.time) for a, b in itertools.pairwise(firsts)]
    usual = statistics.median(seconds for generation, seconds in took if generation % 2 == 0)
    for at in range(2, len(took)):
        if took[at][0] != took[at - 1][0]:
            record("Slurm preempts or gives back, gap", max(s for _, s in took[at - 2 : at + 3]) - usual, step=usual)


def test_a_node_leaves_politely_at_its_time_limit_and_when_it_is_cancelled(slurm: Slurm) -> None:
    notes, train = script(slurm, 100_000)
    slurm("reknit", "up", "--host", ADDRESS)
    job = slurm("sbatch", "--parsable", "-Jt", "--array=1-3", FILES / "elastic.sbatch", "--last-call=120", *train)
    together(notes, 3)
    slurm("scontrol", "update", f"JobId={job.strip()}_3", "TimeLimit=2")
    together(notes, 2)
    until(lambda: "PENDING" in slurm.states("t"), "it is in the queue again", 120, 0.5)
    slurm("scancel", f"{job.strip()}_3", f"{job.strip()}_2")
    together(notes, 1)
    undisturbed(slurm)


@pytest.mark.parametrize("how", ["preempted", "requeued"])
def test_one_job_of_several_nodes_goes_on_where_it_was(slurm: Slurm, tmp_path: Path, how: str) -> None:
    notes, train = script(slurm, 20)
    job = slurm("sbatch", "--parsable", "-Jt", "-N3", FILES / "nodes.sbatch", "--last-call=120", *train).strip()
    together(notes, 3)
    slurm(*(["sbatch", "-phigh", "--wrap=true"] if how == "preempted" else ["scontrol", "requeue", job]))
    until(lambda: slurm.states("t") == ["PENDING"], "it is in the queue again", 120, 0.5)
    at, last = time.time(), max(s.step for s in notes.read())
    (slurm.folder / "steps" / "go").touch()
    until(lambda: not slurm("squeue", "-h"), "its end", 240, 0.5)
    assert slurm.states("t") == ["COMPLETED"]
    assert min(s.step for s in notes.read() if s.time > at) == last + 1
    slurm("reknit", "ledger", "verify", "--job=t")
    all_calm(notes, tmp_path)


def test_jobs_of_two_users_with_one_name_on_the_same_nodes_do_not_meet(slurm: Slurm) -> None:
    notes = {}
    for user in ("daemon", "bin"):
        notes[user], train = script(slurm, 100_000, user)
        sbatch = ["sbatch", "-Jt", "-pshared", "-N2", "-wn[1-2]", FILES / "nodes.sbatch", *train]
        slurm("setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", *sbatch, HOME=f"{slurm.folder}/{user}")
    for own in notes.values():
        together(own, 2)
    slurm("scancel", "--user=daemon")
    until(lambda: slurm.states("t") == ["CANCELLED", "RUNNING"], "one has ended", 120, 0.5)
    together(notes["bin"], 2)


PROVIDE = """
import asyncio, sys
from reknit.events import JobSubmitted
from reknit.services.monitor.providers.provider import Wanted
from reknit.services.monitor.providers.provision import provider_of
wanted = Wanted("t", int(sys.argv[2]), tuple(sys.argv[3:]), JobSubmitted(run="r", script="/train.py"))
print(*asyncio.run(provider_of(sys.argv[1]).provide(wanted)))
"""


def test_the_provider_counts_what_waits_and_cancels_that_first(slurm: Slurm) -> None:
    def provide(nodes: int, *there: str, options: str = "--hold") -> list[str]:
        return slurm(sys.executable, "-c", PROVIDE, f"slurm:{options} {FILES}/elastic.sbatch", nodes, *there).split()

    there = [f"slurm-{slurm('sbatch', '--parsable', '-Jt', '--wrap=sleep 600').strip()}-0" for _ in range(2)]
    slurm("sbatch", "-Jt", "--hold", "--array=1-2", "--wrap=true")
    until(lambda: slurm.states("t").count("RUNNING") == 2, "two run")
    for nodes, waiting in ((6, 3), (6, 3), (4, 1)):
        assert provide(nodes, "by-hand", *there) == []
        assert slurm.states("t").count("PENDING") == waiting
    assert provide(2, "by-hand", *there) == there[1:]
    assert [state for state in slurm.states("t") if state != "CANCELLED"] == ["RUNNING"] * 2
    with pytest.raises(AssertionError, match="Invalid partition"):
        provide(9, options="-pnowhere")


def test_the_monitor_gets_a_node_from_slurm_when_that_is_worth_it(slurm: Slurm) -> None:
    notes, train = script(slurm, 100_000)
    slurm("reknit", "up", "--host", ADDRESS, REKNIT_PROVIDER=f"slurm:-plow {FILES}/elastic.sbatch")
    flags = ["--nnodes=1:2", "--autoscale=act,efficiency=0.3", f"--threads={os.cpu_count()}"]  # a worker fills a node
    (slurm.folder / "train.py").write_text(SCRIPT.replace("torch.set_num_threads(1)", ""))
    slurm("sbatch", "-Jt", FILES / "elastic.sbatch", *flags, *train)
    together(notes, 1)
    assert together(notes, 2, 240) == {"slurm-1-0-0", "slurm-2-0-0"}
    assert [e["reason"] for e in events(slurm, "monitor.nodes")] == ["2 workers need 2 nodes, and 1 is there"]
    slurm("reknit", "drain", "--job=t", "slurm-2-0")  # as the monitor does with one that is too many
    until(lambda: slurm.states("t") == ["COMPLETED", "RUNNING"], "Slurm has it back", 120, 0.5)
