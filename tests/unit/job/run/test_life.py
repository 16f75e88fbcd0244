"""Table-driven tests for whether a launcher starts a run, joins one or exits, in each state of the
run.
"""

from __future__ import annotations

import dataclasses

import msgspec
import pytest

from reknit._utils.errors import Unauthorized, UsageError
from reknit.events import AgentJoined, AgentLeft, Event, JobFinished, JobScaled, JobSubmitted
from reknit.job.run.join_policy import (
    ExitDecision,
    JoinDecision,
    JoiningNode,
    StartDecision,
    decide_join,
    run_to_resume,
)
from reknit.job.run.lifecycle import first_difference, scheduler_run_id
from reknit.job.run.terms import RunRecord
from support.run_state import run_state_of


@dataclasses.dataclass(frozen=True)
class Stored:
    event: Event
    seq: int


def spec(run: str = "r1", **more: object) -> JobSubmitted:
    return msgspec.structs.replace(
        JobSubmitted(run=run, script="/a/train.py", secret_check="s"), **more
    )


def joined(node: str, identity: str = "") -> AgentJoined:
    return AgentJoined(node=node, run="r1", host="h", pid=1, nproc=1, identity=identity)


def left(node: str, **more: object) -> AgentLeft:
    return msgspec.structs.replace(AgentLeft(node=node), **more)


def finished(outcome: str, run: str = "r1") -> JobFinished:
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
) -> StartDecision | JoinDecision | ExitDecision:
    joining_node = JoiningNode(mine or spec("r9"), node, asked, identity)
    return decide_join("j", run_state_of(log(*events)), joining_node, set(alive.split()))


# Decision table

STARTED = (spec(), joined("a"), joined("b"))
INTERRUPTED = (*STARTED, left("a"), left("b"))
KILLED = (
    *STARTED,
    left("a", lost_join_seq=2, is_from_subreaper=True),
    left("b", lost_join_seq=3, is_from_subreaper=True),
)
DONE = (*STARTED, finished("completed"), left("a", done=True), left("b", done=True))
ONE_LOST = (
    *STARTED,
    left("b", lost_join_seq=3, is_from_subreaper=True),
    finished("completed"),
    left("a", done=True),
)
ONE_DRAINED = (*STARTED, left("b"), finished("completed"), left("a", done=True))
WITH_RUN_ID = (spec(), joined("a", "uid-1"), finished("completed"), left("a", done=True))
FRESH = spec("r9", fresh=True)
RESUMES = spec("r9", resume=True)
SECOND = spec("r9", repetition=1)


@pytest.mark.parametrize(
    ("events", "is_open", "nodes"),
    [
        ((), False, ()),
        (STARTED, True, ("a", "b")),
        (INTERRUPTED, True, ()),
        (KILLED, True, ()),
        ((*INTERRUPTED, joined("a")), True, ("a",)),
        (DONE, False, ()),
        ((*STARTED, finished("failed")), False, ("a", "b")),
        ((*STARTED, finished("stopped")), False, ("a", "b")),
    ],
)
def test_run_stays_open_until_it_finishes(
    events: tuple[Event, ...], is_open: bool, nodes: tuple[str, ...]
) -> None:
    state = run_state_of(log(*events))
    assert (state.open, state.nodes) == (is_open, nodes)


@pytest.mark.parametrize(
    ("events", "given", "found"),
    [
        ((), {}, StartDecision(spec("r9"), 0)),
        ((), {"mine": FRESH}, StartDecision(FRESH, 0)),
        # A node joins a running job even with `--resume never`, because all nodes have the same
        # command.
        (STARTED, {"alive": "a"}, JoinDecision(spec(max_nodes=4), "n", interrupted=False)),
        (
            STARTED,
            {"alive": "a", "mine": FRESH},
            JoinDecision(spec(max_nodes=4), "n", interrupted=False),
        ),
        (
            STARTED,
            {"alive": "a", "mine": RESUMES},
            JoinDecision(spec(max_nodes=4), "n", interrupted=False),
        ),
        # A node joins an interrupted run, regardless of how it was interrupted.
        (INTERRUPTED, {}, JoinDecision(spec(max_nodes=4), "n", interrupted=True)),
        (KILLED, {}, JoinDecision(spec(max_nodes=4), "n", interrupted=True)),
        (STARTED, {}, JoinDecision(spec(max_nodes=4), "n", interrupted=True)),
        (INTERRUPTED, {"mine": FRESH}, StartDecision(FRESH, 1, canceled_run="r1")),
        (INTERRUPTED, {"mine": RESUMES}, StartDecision(RESUMES, 1, canceled_run="r1")),
        # After completion, a node that saw the run finish starts a new run, and a node that missed
        # the end exits.
        (DONE, {"node": "a"}, StartDecision(spec("r9"), 1)),
        (DONE, {"node": "x"}, StartDecision(spec("r9"), 1)),
        (ONE_LOST, {"node": "b"}, ExitDecision(finished("completed"))),
        (ONE_LOST, {"node": "x"}, ExitDecision(finished("completed"))),
        (ONE_LOST, {"node": "a"}, StartDecision(spec("r9"), 1)),
        (ONE_LOST, {"node": "b", "mine": FRESH}, StartDecision(FRESH, 1)),
        (ONE_LOST, {"node": "b", "mine": RESUMES}, StartDecision(RESUMES, 1)),
        (
            ONE_LOST,
            {"node": "b", "mine": spec("r9", args=("2",))},
            StartDecision(spec("r9", args=("2",)), 1),
        ),
        (ONE_DRAINED, {"node": "b"}, ExitDecision(finished("completed"))),
        # With a scheduler-assigned run ID, every node that starts after the end of that run exits.
        (WITH_RUN_ID, {"node": "a", "identity": "uid-1"}, ExitDecision(finished("completed"))),
        (WITH_RUN_ID, {"node": "x", "identity": "uid-1"}, ExitDecision(finished("completed"))),
        (WITH_RUN_ID, {"node": "a", "identity": "uid-2"}, StartDecision(spec("r9"), 1)),
        (
            WITH_RUN_ID,
            {"node": "a", "identity": "uid-1", "mine": RESUMES},
            StartDecision(RESUMES, 1),
        ),
        (
            (spec(resume=True), *WITH_RUN_ID[1:]),
            {"node": "a", "identity": "uid-1", "mine": RESUMES},
            ExitDecision(finished("completed")),
        ),
        # A batch script that repeats its command trains again.
        (WITH_RUN_ID, {"node": "a", "identity": "uid-1", "mine": SECOND}, StartDecision(SECOND, 1)),
        (ONE_LOST, {"node": "b", "mine": SECOND}, StartDecision(SECOND, 1)),
        (WITH_RUN_ID, {"node": "a", "identity": "uid-1", "mine": FRESH}, StartDecision(FRESH, 1)),
        # A node that was started for a specific run never starts another, regardless of the
        # outcome.
        (DONE, {"identity": "r1"}, ExitDecision(finished("completed"))),
        ((*STARTED, finished("stopped")), {"identity": "r1"}, ExitDecision(finished("stopped"))),
        (
            STARTED,
            {"identity": "r1", "alive": "a"},
            JoinDecision(spec(max_nodes=4), "n", interrupted=False),
        ),
        # After a failure or a stop, every command starts a new run. The module `resume` decides
        # where it starts.
        ((*STARTED, finished("failed")), {}, StartDecision(spec("r9"), 1)),
        ((*STARTED, finished("stopped")), {}, StartDecision(spec("r9"), 1)),
        ((*STARTED, finished("failed")), {"mine": FRESH}, StartDecision(FRESH, 1)),
        (
            (*STARTED, finished("failed")),
            {"mine": spec("r9", args=("2",))},
            StartDecision(spec("r9", args=("2",)), 1),
        ),
    ],
)
def test_join_decision(
    events: tuple[Event, ...], given: dict, found: StartDecision | JoinDecision | ExitDecision
) -> None:
    wide = [
        msgspec.structs.replace(e, max_nodes=4) if isinstance(e, JobSubmitted) else e
        for e in events
    ]
    assert decision(*wide, **given) == found


@pytest.mark.parametrize(
    ("scaled", "nproc", "identity", "expected_scale"),
    [(0, 3, "", None), (4, 3, "", 3), (4, 4, "", None), (0, 2, "", 2), (4, 3, "uid-1", None)],
)
def test_latest_requested_worker_count_applies(
    scaled: int, nproc: int, identity: str, expected_scale: int | None
) -> None:
    """Rerunning the command by hand is a new scaling request, but a restart by the scheduler is
    not.
    """
    scale_events = (JobScaled(workers=scaled),) if scaled else ()
    run = (spec(nproc_per_node=3), joined("a", "uid-1"), *scale_events, left("a"))
    found = decision(*run, mine=spec("r9", nproc_per_node=nproc), identity=identity)
    assert isinstance(found, JoinDecision)
    assert found.scale == expected_scale


def test_resume_never_applies_once_per_run_id() -> None:
    """`--resume never` in a pod's manifest applies to the first start, and not again after each
    interruption.
    """
    run = (spec(fresh=True), joined("a", "uid-1"), left("a"))
    assert isinstance(decision(*run, mine=FRESH, identity="uid-1"), JoinDecision)
    assert isinstance(decision(*run, mine=FRESH, identity="uid-2"), StartDecision)
    assert isinstance(
        decision(*run, finished("completed"), mine=FRESH, identity="uid-1"), ExitDecision
    )
    assert decision(*run, finished("failed"), mine=FRESH, identity="uid-1") == StartDecision(
        FRESH, 1, is_fresh_already_applied=True
    )


@pytest.mark.parametrize(
    ("max_nodes", "key", "exits"),
    [(2, "", True), (2, "slurm-1/auto", True), (2, "slurm-2/auto", False), (1, "", False)],
)
def test_only_a_node_of_the_same_submission_can_have_missed_the_end(
    max_nodes: int, key: str, exits: bool
) -> None:
    run = spec(max_nodes=max_nodes, requeue_key="slurm-1/auto")
    found = decision(run, *ONE_LOST[1:], mine=spec("r9", requeue_key=key))
    assert isinstance(found, ExitDecision if exits else StartDecision)


def test_first_command_of_a_batch_script_does_not_continue_the_second() -> None:
    first = spec("r9", requeue_key="slurm-1/auto")
    second = spec(requeue_key="slurm-1/auto", repetition=1)
    interrupted = second, joined("a", "slurm-1"), left("a")
    with pytest.raises(UsageError, match="2 times"):
        decision(*interrupted, mine=first, identity="slurm-1")
    with pytest.raises(UsageError, match="2 times"):
        run_to_resume("j", first, RunRecord.of(second), {"r1"})

    for command in second, spec("r9"):
        assert isinstance(decision(*interrupted, mine=command), JoinDecision)
        assert run_to_resume("j", command, RunRecord.of(second), {"r1"}) == "r1"


def test_interrupted_run_with_different_command_gives_hint() -> None:
    with pytest.raises(
        UsageError, match="has an interrupted run with a different script argument 1"
    ) as raised:
        decision(*INTERRUPTED, mine=spec("r9", args=("2",)))
    assert "--resume latest" in raised.value.hint
    assert "--resume never" in raised.value.hint


# State derived from the event log


def test_finish_event_of_different_run_is_ignored() -> None:
    assert run_state_of(log(spec("r1"), finished("failed", "r0"))).open


def test_submission_during_open_run_is_ignored() -> None:
    state = run_state_of(log(spec("r1"), spec("r2"), joined("a")))
    assert state.spec is not None
    assert (state.spec.run, state.nodes) == ("r1", ("a",))
    assert state.seq == 2, "compare-and-set must use the last submission, even if it was ignored"


def test_nodes_exclude_those_that_left() -> None:
    assert run_state_of(log(spec(), joined("a"), joined("b"), left("a"), joined("b"))).nodes == (
        "b",
    )
    late = (spec(), joined("a"), joined("a"), left("a", own_join_seq=2), left("a", lost_join_seq=2))
    assert run_state_of(log(*late)).nodes == ("a",), "the leave events refer to the previous agent"


# Admission


def test_interrupted_run_is_resumed_under_same_node_name() -> None:
    found = decision(spec("r1"), joined("n"), node="n", asked=True)
    assert found == JoinDecision(spec("r1"), "n", interrupted=True)


def test_duplicate_node_name_is_numbered_if_default_and_rejected_if_explicit() -> None:
    live = (spec("r1", max_nodes=4), joined("n"))
    found = decision(*live, alive="n n_2")
    assert isinstance(found, JoinDecision)
    assert found.node == "n_3"
    with pytest.raises(UsageError, match="job 'j' already has a node named 'n'"):
        decision(*live, alive="n", asked=True)


@pytest.mark.parametrize(("spares", "nproc", "most"), [(0, 1, 2), (1, 1, 3), (1, 4, 3), (5, 4, 4)])
def test_node_limit_includes_spares(spares: int, nproc: int, most: int) -> None:
    live = spec("r1", max_nodes=2, spares=spares, nproc_per_node=nproc)
    names = " ".join(f"a{i}" for i in range(most))
    assert isinstance(decision(live, alive=names.rpartition(" ")[0]), JoinDecision)
    with pytest.raises(UsageError, match=f"is full: {most} of {most}"):
        decision(live, alive=names)


def test_full_ring_admits_one_replacement_for_each_node_that_is_leaving() -> None:
    run_state = run_state_of(log(spec("r1", max_nodes=2)))
    joining = JoiningNode(spec("r9"), "n", leaving_nodes=1)
    assert isinstance(decide_join("j", run_state, joining, {"a", "b"}), JoinDecision)
    with pytest.raises(UsageError, match="is full"):
        decide_join("j", run_state, joining, {"a", "b", "c"})


def test_second_start_of_a_full_job_is_told_how_to_run_another_job() -> None:
    alone = spec("r1", max_nodes=1)
    with pytest.raises(UsageError, match="already running and is full") as raised:
        decision(alone, alive="a", mine=alone)
    assert "--job" in raised.value.hint


def test_single_node_job_admits_a_spare_only_if_the_scheduler_has_allocated_one() -> None:
    alone = spec("r1", mode="restart", max_nodes=1)
    with pytest.raises(UsageError, match="is full"):
        decision(alone, alive="a", mine=alone)
    with_spare = spec("r1", mode="restart", max_nodes=1, allocated_nodes=2)
    assert isinstance(decision(with_spare, alive="a", mine=with_spare), JoinDecision)


def test_requeue_with_a_new_secret_replaces_an_interrupted_run() -> None:
    requeued = spec("r9", secret_check="other")
    assert decision(*INTERRUPTED, mine=requeued) == StartDecision(requeued, 1, canceled_run="r1")


def test_wrong_secret_is_rejected_before_other_checks() -> None:
    with pytest.raises(Unauthorized, match="does not match the secret of job 'j'") as raised:
        decision(spec("r1", args=("1",)), mine=spec("r9", secret_check="other"), alive="a")
    assert "--secret-file" in raised.value.hint
    assert raised.value.exit_code == 77


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"script": "/b/train.py"}, ""),
        ({"script": "/a/other.py"}, "script: train.py in the job, other.py in this command"),
        ({"args": ("x", "2")}, "script argument 2: '1' in the job, '2' in this command"),
        ({"args": ("x", "1", "y")}, "script argument 3: nothing in the job, 'y' in this command"),
        ({"args": ("x",)}, "script argument 2: '1' in the job, nothing in this command"),
        ({"slots": 3}, "number of slots: 0 in the job, 3 in this command"),
        ({"nproc_per_node": 4, "run": "r2"}, ""),
    ],
)
def test_first_difference_is_reported(change: dict[str, object], expected: str) -> None:
    job_spec = spec(args=("x", "1"))
    mine = msgspec.structs.replace(job_spec, **change)
    assert first_difference(job_spec, mine) == expected
    if expected:
        with pytest.raises(UsageError) as raised:
            decision(job_spec, mine=mine, alive="a")
        assert expected in str(raised.value)
        assert "running on a" in str(raised.value)
        assert "reknit stop --job j" in raised.value.hint


def test_joining_node_inherits_the_slots() -> None:
    joined = decision(spec(slots=8, max_nodes=2), mine=spec(), alive="a")
    assert joined.spec.slots == 8


# Run ID


@pytest.mark.parametrize(
    ("given", "env", "terminal", "found"),
    [
        ("", {}, False, ""),
        ("uid", {"SLURM_JOB_ID": "7"}, True, "uid"),
        ("", {"SLURM_JOB_ID": "7"}, False, "slurm-7"),
        (
            "",
            {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "2", "SLURM_RESTART_COUNT": "1"},
            False,
            "slurm-7.2",
        ),
        ("", {"SLURM_JOB_ID": "7"}, True, ""),
        ("", {"TORCHELASTIC_RUN_ID": "none"}, False, ""),
        ("", {"TORCHELASTIC_RUN_ID": "x"}, False, "torchelastic-x"),
    ],
)
def test_run_id_is_derived_from_scheduler_environment(
    given: str, env: dict[str, str], terminal: bool, found: str
) -> None:
    assert scheduler_run_id(given, env, at_terminal=terminal) == found


@pytest.mark.parametrize("fresh", [False, True])
def test_requeue_keeps_its_progress_when_the_script_left_its_loop_early(fresh: bool) -> None:
    end = JobFinished(run="r1", outcome="completed", left_loop_early=True)
    mine = spec("r9", fresh=fresh)
    found = decision(spec(fresh=fresh), joined("a", "slurm-1"), end, mine=mine, identity="slurm-1")
    assert found == StartDecision(mine, 1, is_fresh_already_applied=fresh)


@pytest.mark.parametrize(
    ("end", "displaced_run", "command", "exits"),
    [
        (finished("completed"), "r0", spec("r9"), True),
        (finished("stopped"), "r0", spec("r9"), True),
        # The run that has won did not train what this command asks for.
        (finished("completed"), "r0", spec("r9", args=("2",)), False),
        # No run has won yet.
        (finished("failed"), "r1", spec("r9"), False),
        (JobFinished(run="r1", outcome="stopped", withdrawn=True), "r0", spec("r9"), False),
    ],
)
def test_displaced_node_exits_only_when_the_winning_run_of_its_command_has_ended(
    end: JobFinished, displaced_run: str, command: JobSubmitted, exits: bool
) -> None:
    joining = JoiningNode(command, "n", displaced_run=displaced_run)
    decided = decide_join("j", run_state_of(log(spec(), end)), joining, set())
    assert decided == (ExitDecision(end) if exits else StartDecision(command, 1))


@pytest.mark.parametrize("mode", ["restart", "ring"])
def test_node_joins_only_a_run_of_its_version(mode: str) -> None:
    running = spec(mode=mode, max_nodes=2, version="0.8.0"), joined("a")
    same = spec("r9", mode=mode, version="0.8.0")
    assert isinstance(decision(*running, mine=same, alive="a"), JoinDecision)
    other = spec("r9", mode=mode, version="0.7.0", secret_check="other")
    with pytest.raises(UsageError, match=r"uses reknit 0.8.0, but this node uses reknit 0.7.0"):
        decision(*running, mine=other, alive="a")


def test_upgraded_node_starts_a_new_run_after_an_earlier_version() -> None:
    upgraded = spec("r9", version="0.7.0")
    assert decision(*INTERRUPTED, mine=upgraded) == StartDecision(upgraded, 1, canceled_run="r1")
    assert decision(*DONE, mine=upgraded) == StartDecision(upgraded, 1)
