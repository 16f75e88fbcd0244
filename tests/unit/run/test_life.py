"""What whoever comes does in each state of a run, as a table."""

from __future__ import annotations

import dataclasses

import msgspec
import pytest

from reknit.events import AgentJoined, AgentLeft, Event, JobFinished, JobScaled, JobSubmitted
from reknit.run.lifecycle import Begin, Join, JoiningNode, Late, come, first_difference, identity, life_of
from reknit.runtime.errors import Unauthorized, UsageError


@dataclasses.dataclass(frozen=True)
class Stored:
    event: Event
    seq: int


def spec(run: str = "r1", **more: object) -> JobSubmitted:
    return msgspec.structs.replace(JobSubmitted(run=run, script="/a/train.py", secret_check="s"), **more)


def joined(node: str, identity: str = "") -> AgentJoined:
    return AgentJoined(node=node, run="r1", host="h", pid=1, nproc=1, identity=identity)


def left(node: str, **more: object) -> AgentLeft:
    return msgspec.structs.replace(AgentLeft(node=node), **more)


def over(outcome: str, run: str = "r1") -> JobFinished:
    return JobFinished(run=run, outcome=outcome)  # type: ignore[arg-type]


def log(*events: Event) -> list[Stored]:
    return [Stored(event, seq) for seq, event in enumerate(events, 1)]


def decision(
    *events: Event,
    mine: JobSubmitted | None = None,
    node: str = "n",
    asked: bool = False,
    alive: str = "",
    identity: str = "",
) -> Begin | Join | Late:
    comer = JoiningNode(mine or spec("r9"), node, asked, identity)
    return come("j", life_of(log(*events)), comer, set(alive.split()))


# ---------------------------------------------------------------------------------------------------------- the table

BEGUN = (spec(), joined("a"), joined("b"))
INTERRUPTED = (*BEGUN, left("a"), left("b"))
KILLED = (*BEGUN, left("a", arrival=2, swept=True), left("b", arrival=3, swept=True))
DONE = (*BEGUN, over("completed"), left("a", done=True), left("b", done=True))
ONE_LOST = (*BEGUN, left("b", arrival=3, swept=True), over("completed"), left("a", done=True))
ONE_DRAINED = (*BEGUN, left("b"), over("completed"), left("a", done=True))
OF_A_PLATFORM = (spec(), joined("a", "uid-1"), over("completed"), left("a", done=True))
FRESH = spec("r9", fresh=True)
RESUMES = spec("r9", resume=True)


def test_phases() -> None:
    logs = {
        "new": (),
        "begun": BEGUN,
        "interrupted": INTERRUPTED,
        "going on": (*INTERRUPTED, joined("a")),
        "completed": DONE,
        "failed": (*BEGUN, over("failed")),
        "given up": (*BEGUN, over("stopped")),
    }
    assert {phase: life_of(log(*events)).phase for phase, events in logs.items()} == {p: p for p in logs}
    assert life_of(log(*KILLED)).phase == "interrupted"


@pytest.mark.parametrize(
    ("events", "given", "found"),
    [
        ((), {}, Begin(spec("r9"), 0)),
        ((), {"mine": FRESH}, Begin(FRESH, 0)),
        # A node joins a running job even with `--resume never`, because all nodes have the same command.
        (BEGUN, {"alive": "a"}, Join(spec(max_nodes=4), "n", interrupted=False)),
        (BEGUN, {"alive": "a", "mine": FRESH}, Join(spec(max_nodes=4), "n", interrupted=False)),
        (BEGUN, {"alive": "a", "mine": RESUMES}, Join(spec(max_nodes=4), "n", interrupted=False)),
        # interrupted, in whatever way
        (INTERRUPTED, {}, Join(spec(max_nodes=4), "n", interrupted=True)),
        (KILLED, {}, Join(spec(max_nodes=4), "n", interrupted=True)),
        (BEGUN, {}, Join(spec(max_nodes=4), "n", interrupted=True)),
        (INTERRUPTED, {"mine": FRESH}, Begin(FRESH, 1, gives_up="r1")),
        (INTERRUPTED, {"mine": RESUMES}, Begin(RESUMES, 1, gives_up="r1")),
        # completed: who knows it asks for another run, who was cut off from it does not
        (DONE, {"node": "a"}, Begin(spec("r9"), 1)),
        (DONE, {"node": "x"}, Begin(spec("r9"), 1)),
        (ONE_LOST, {"node": "b"}, Late(over("completed"))),
        (ONE_LOST, {"node": "x"}, Late(over("completed"))),
        (ONE_LOST, {"node": "a"}, Begin(spec("r9"), 1)),
        (ONE_LOST, {"node": "b", "mine": FRESH}, Begin(FRESH, 1)),
        (ONE_LOST, {"node": "b", "mine": RESUMES}, Begin(RESUMES, 1)),
        (ONE_LOST, {"node": "b", "mine": spec("r9", args=("2",))}, Begin(spec("r9", args=("2",)), 1)),
        (ONE_DRAINED, {"node": "b"}, Late(over("completed"))),
        # the platform says which run it means: then everybody that comes after the end is late
        (OF_A_PLATFORM, {"node": "a", "identity": "uid-1"}, Late(over("completed"))),
        (OF_A_PLATFORM, {"node": "x", "identity": "uid-1"}, Late(over("completed"))),
        (OF_A_PLATFORM, {"node": "a", "identity": "uid-2"}, Begin(spec("r9"), 1)),
        (OF_A_PLATFORM, {"node": "a", "identity": "uid-1", "mine": RESUMES}, Late(over("completed"))),
        (OF_A_PLATFORM, {"node": "a", "identity": "uid-1", "mine": FRESH}, Begin(FRESH, 1)),
        # a node that was started for this very run begins no other one, however it ended
        (DONE, {"identity": "r1"}, Late(over("completed"))),
        ((*BEGUN, over("stopped")), {"identity": "r1"}, Late(over("stopped"))),
        (BEGUN, {"identity": "r1", "alive": "a"}, Join(spec(max_nodes=4), "n", interrupted=False)),
        # After a failure or a stop, every command starts a new run. The module `resume` decides where it starts.
        ((*BEGUN, over("failed")), {}, Begin(spec("r9"), 1)),
        ((*BEGUN, over("stopped")), {}, Begin(spec("r9"), 1)),
        ((*BEGUN, over("failed")), {"mine": FRESH}, Begin(FRESH, 1)),
        ((*BEGUN, over("failed")), {"mine": spec("r9", args=("2",))}, Begin(spec("r9", args=("2",)), 1)),
    ],
)
def test_what_whoever_comes_does(events: tuple[Event, ...], given: dict, found: Begin | Join | Late) -> None:
    wide = [msgspec.structs.replace(e, max_nodes=4) if isinstance(e, JobSubmitted) else e for e in events]
    assert decision(*wide, **given) == found


@pytest.mark.parametrize(
    ("scaled", "nproc", "identity", "wishes"),
    [(0, 3, "", 0), (4, 3, "", 3), (4, 4, "", 0), (0, 2, "", 2), (4, 3, "uid-1", 0)],
)
def test_the_newest_wish_for_a_number_of_workers_holds(scaled: int, nproc: int, identity: str, wishes: int) -> None:
    """A person who types the command again wishes anew; a platform that repeats it does not."""
    wish = (JobScaled(workers=scaled),) if scaled else ()
    run = (spec(nproc_per_node=3), joined("a", "uid-1"), *wish, left("a"))
    found = decision(*run, mine=spec("r9", nproc_per_node=nproc), identity=identity)
    assert isinstance(found, Join)
    assert found.scale == wishes


def test_a_command_that_the_platform_repeats_is_obeyed_once() -> None:
    """`--resume never` in a pod's manifest applies to the first start, and not again after each interruption."""
    run = (spec(fresh=True), joined("a", "uid-1"), left("a"))
    assert isinstance(decision(*run, mine=FRESH, identity="uid-1"), Join)
    assert isinstance(decision(*run, mine=FRESH, identity="uid-2"), Begin)
    assert isinstance(decision(*run, over("completed"), mine=FRESH, identity="uid-1"), Late)
    assert decision(*run, over("failed"), mine=FRESH, identity="uid-1") == Begin(FRESH, 1, obeyed=True)


def test_an_interrupted_run_of_another_command_is_no_trap() -> None:
    with pytest.raises(UsageError, match="was interrupted and is not finished, with another argument 1") as raised:
        decision(*INTERRUPTED, mine=spec("r9", args=("2",)))
    assert "--resume latest" in raised.value.hint
    assert "--resume never" in raised.value.hint


# -------------------------------------------------------------------------------------------------- what the log tells


def test_the_end_of_another_run_is_no_end() -> None:
    assert life_of(log(spec("r1"), over("failed", "r0"))).open


def test_a_second_submission_while_a_run_is_open_does_not_count() -> None:
    life = life_of(log(spec("r1"), spec("r2"), joined("a")))
    assert life.spec is not None
    assert (life.spec.run, life.nodes) == ("r1", ("a",))
    assert life.seq == 2, "the next submission must name the last one on the log, whether it counted or not"


def test_nodes_are_those_that_did_not_leave() -> None:
    assert life_of(log(spec(), joined("a"), joined("b"), left("a"), joined("b"))).nodes == ("b",)
    late = (spec(), joined("a"), joined("a"), left("a", joined=2), left("a", arrival=2))
    assert life_of(log(*late)).nodes == ("a",), "said of the agent before"


# ------------------------------------------------------------------------------------------------------- who is let in


def test_an_interrupted_job_is_gone_on_with_under_the_same_name_of_the_node() -> None:
    found = decision(spec("r1"), joined("n"), node="n", asked=True)
    assert found == Join(spec("r1"), "n", interrupted=True)


def test_a_default_name_that_is_taken_gets_a_number_a_wish_is_refused() -> None:
    live = (spec("r1", max_nodes=4), joined("n"))
    found = decision(*live, alive="n n-2")
    assert isinstance(found, Join)
    assert found.node == "n-3"
    with pytest.raises(UsageError, match="node 'n' takes part in job 'j' already"):
        decision(*live, alive="n", asked=True)


@pytest.mark.parametrize(("spares", "nproc", "most"), [(0, 1, 2), (1, 1, 3), (1, 4, 3), (5, 4, 4)])
def test_no_more_nodes_than_the_job_takes_spares_included(spares: int, nproc: int, most: int) -> None:
    live = spec("r1", max_nodes=2, spares=spares, nproc_per_node=nproc)
    names = " ".join(f"a{i}" for i in range(most))
    assert isinstance(decision(live, alive=names.rpartition(" ")[0]), Join)
    with pytest.raises(UsageError, match=f"takes no more nodes: {most} of {most}"):
        decision(live, alive=names)


def test_another_secret_is_refused_clearly_and_before_anything_else() -> None:
    with pytest.raises(Unauthorized, match="secret is not the one of job 'j'") as raised:
        decision(spec("r1", args=("1",)), mine=spec("r9", secret_check="other"), alive="a")
    assert "--secret-file" in raised.value.hint
    assert raised.value.exit_code == 77


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"script": "/b/train.py"}, ""),
        ({"script": "/a/other.py"}, "script: train.py there, other.py here"),
        ({"args": ("x", "2")}, "argument 2 of the script: '1' there, '2' here"),
        ({"args": ("x", "1", "y")}, "argument 3 of the script: nothing there, 'y' here"),
        ({"args": ("x",)}, "argument 2 of the script: '1' there, nothing here"),
        ({"slots": 3}, "number of slots: 0 there, 3 here"),
        ({"nproc_per_node": 4, "run": "r2"}, ""),
    ],
)
def test_the_first_difference_is_named(change: dict[str, object], said: str) -> None:
    theirs = spec(args=("x", "1"))
    mine = msgspec.structs.replace(theirs, **change)
    assert first_difference(theirs, mine) == said
    if said:
        with pytest.raises(UsageError) as raised:
            decision(theirs, mine=mine, alive="a")
        assert said in str(raised.value)
        assert "runs on a" in str(raised.value)
        assert "reknit stop --job j" in raised.value.hint


# ------------------------------------------------------------------------------------------------------------ identity


@pytest.mark.parametrize(
    ("given", "env", "terminal", "found"),
    [
        ("", {}, False, ""),
        ("uid", {"SLURM_JOB_ID": "7"}, True, "uid"),
        ("", {"SLURM_JOB_ID": "7"}, False, "slurm-7"),
        ("", {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "2", "SLURM_RESTART_COUNT": "1"}, False, "slurm-7.2"),
        ("", {"SLURM_JOB_ID": "7"}, True, ""),
        ("", {"TORCHELASTIC_RUN_ID": "none"}, False, ""),
        ("", {"TORCHELASTIC_RUN_ID": "x"}, False, "torchelastic-x"),
    ],
)
def test_what_the_platform_calls_a_run(given: str, env: dict[str, str], terminal: bool, found: str) -> None:
    assert identity(given, env, at_terminal=terminal) == found
