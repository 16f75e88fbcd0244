"""The life of a run: begun, interrupted, going on, completed, failed, given up. Pure.

Signals and deaths take nodes away, never the run: it is over when its last step is committed, when it fails, or when
somebody gives it up. Until then the same command goes on with it, from its newest checkpoint. So whoever comes needs
the log alone to know what to do: begin a run, take part in one, or hear that it came too late. The whole table is in
docs/design/services.md.

Only ring mode continues an interrupted run under the same ID. In the other modes, a new run replaces a run that all
launchers have left. The module `resume` decides from which checkpoints a new run starts.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Collection, Iterable, Mapping
from typing import Literal

from reknit.events import (
    AgentJoined,
    AgentLeft,
    Event,
    JobFinished,
    JobScaled,
    JobSubmitted,
    Logged,
    Mode,
    ModeSelected,
)
from reknit.runtime.errors import Unauthorized, UsageError

Phase = Literal["new", "begun", "interrupted", "going on", "completed", "failed", "given up"]
_ENDS: Mapping[str, Phase] = {"completed": "completed", "failed": "failed", "stopped": "given up"}


def is_open(run: str, *, over: bool) -> bool:
    """True if the newest run that a reader knows of ("": none) is not over. Whoever folds a job's log asks this."""
    return bool(run) and not over


def begins(event: JobSubmitted, run: str, *, over: bool) -> bool:
    """True if this submission begins a run: none is open, and it is not the one before, said again."""
    return not is_open(run, over=over) and event.run != run


def ends(event: JobFinished, run: str, *, over: bool) -> bool:
    """True if this ends the open run: the end of another run, or a second one, changes nothing."""
    return is_open(run, over=over) and event.run == run


def is_interrupted(run: str, there: Collection[bool], *, over: bool) -> bool:
    """True if all nodes have left an open run, or were lost: it goes on when one comes again.

    `there`: of each node that ever took part, whether it does now.
    """
    return is_open(run, over=over) and bool(there) and not any(there)


def is_old_news(event: AgentLeft, seq: int, *, lives: bool = False) -> bool:
    """True if it is the end of an agent before the present one, which joined at `seq` (0: not told, -1: there is none).

    What others say of a node of which a process `lives` does not count: they did not know yet that it is there again.
    """
    if 0 < event.joined < seq:
        return True
    return event.arrival > 0 and ((lives and not event.swept) or seq not in (0, event.arrival))


@dataclasses.dataclass(frozen=True, slots=True)
class Part:
    """What a node had to do with the run."""

    seq: int  # sequence of its newest arrival
    there: bool = True  # it has joined and nobody has said that it is gone
    done: bool = False  # it had nothing more to do when it left: it knows how the run ended


@dataclasses.dataclass(frozen=True, slots=True)
class RunLife:
    """The newest run of a job, as its log tells."""

    spec: JobSubmitted | None = None  # its submission, None if the job was never run
    seq: int = 0  # of the newest submission (0: none): what the next one must name as the last
    end: JobFinished | None = None  # how it ended, None while it has not
    parts: Mapping[str, Part] = dataclasses.field(default_factory=dict)  # node -> its part in it
    identities: frozenset[str] = frozenset()  # what platforms called it, on the nodes that took part
    pauses: int = 0  # how often all nodes had left or were lost, and one came again
    scaled: int = 0  # workers that `reknit scale` has asked for last, 0: nobody has
    mode: Mode = "ring"

    @property
    def run(self) -> str:
        """Its id, empty if the job was never run."""
        return self.spec.run if self.spec is not None else ""

    @property
    def open(self) -> bool:
        """True if a run was begun and is not over."""
        return is_open(self.run, over=self.end is not None)

    @property
    def nodes(self) -> tuple[str, ...]:
        """Nodes that joined and did not leave."""
        return tuple(name for name, part in self.parts.items() if part.there)

    @property
    def phase(self) -> Phase:
        """Where it stands, by the log alone: a node that was lost without a word may still count as there."""
        if self.spec is None:
            return "new"
        if self.end is not None:
            return _ENDS[self.end.outcome]
        if is_interrupted(self.run, [part.there for part in self.parts.values()], over=False):
            return "interrupted"
        return "going on" if self.pauses else "begun"


def read(life: RunLife, event: Event, seq: int) -> RunLife:  # noqa: PLR0911
    """Take in one event of the job's log, in the log's order; events of other runs change nothing."""
    match event:
        case JobSubmitted():
            # one that begins nothing is still the last on the log, which the next one must name
            new = begins(event, life.run, over=life.end is not None)
            return RunLife(event, seq, mode=event.mode) if new else dataclasses.replace(life, seq=seq)
        case ModeSelected() if event.run == life.run and life.mode == "undecided":
            return dataclasses.replace(life, mode=event.mode)
        case JobFinished() if ends(event, life.run, over=life.end is not None):
            return dataclasses.replace(life, end=event)
        case AgentJoined() if life.spec is not None and event.run == life.spec.run:
            parts = {name: part for name, part in life.parts.items() if name != event.node}
            named = life.identities | ({event.identity} if event.identity else frozenset())
            again = life.pauses + (life.phase == "interrupted")
            return dataclasses.replace(life, parts={**parts, event.node: Part(seq)}, identities=named, pauses=again)
        case JobScaled() if life.open:
            return dataclasses.replace(life, scaled=event.workers)
        case AgentLeft() if (part := life.parts.get(event.node)) is not None and not is_old_news(event, part.seq):
            left = dataclasses.replace(part, there=False, done=event.done)
            return dataclasses.replace(life, parts={**life.parts, event.node: left})
    return life


def life_of(log: Iterable[Logged]) -> RunLife:
    """Fold the `job` and `node` events of one job, in log order."""
    life = RunLife()
    for stored in log:
        life = read(life, stored.event, stored.seq)
    return life


# ------------------------------------------------------------------------------------------------------- who comes


@dataclasses.dataclass(frozen=True, slots=True)
class JoiningNode:
    """A node that was told to run the job."""

    spec: JobSubmitted  # the submission that it would make
    node: str  # its name
    node_asked: bool = False  # a person gave that name; else another may be chosen
    # what the platform calls the run that it is started for, "" if it does not say; the run's own id: for no other one.
    identity: str = ""
    rendezvous: bool = False  # The node found the broker through torchrun's rendezvous flags.


@dataclasses.dataclass(frozen=True, slots=True)
class Begin:
    """Publish this submission, expecting `expect_last` as the last one."""

    spec: JobSubmitted
    expect_last: int
    obeyed: bool = False  # The platform repeats a command whose `--resume never` has already been applied.
    gives_up: str = ""  # the open run that is over with it; "": none


@dataclasses.dataclass(frozen=True, slots=True)
class Join:
    """Take part in this run as the node named; `interrupted`: it stood still, and others may be coming too."""

    spec: JobSubmitted
    node: str
    interrupted: bool
    # this many workers are wished for from now on: the command is newer than the last wish; 0: no change
    scale: int = 0


@dataclasses.dataclass(frozen=True, slots=True)
class Late:
    """The run is over, and this node belonged to it: there is nothing to do."""

    end: JobFinished


def come(
    job: str, life: RunLife, comer: JoiningNode, alive: Collection[str], *, attended: bool = True
) -> Begin | Join | Late:
    """Decide what a node does that was told to run a job.

    ``alive`` holds the node names that are in use. ``attended`` is False if no launcher takes part in the open run.

    Raises:
        Unauthorized: the job's secret is another one.
        UsageError: another job of that name runs, or was interrupted; the node's name is taken; or the job takes no
            more nodes.
    """
    mine, spec = comer.spec, life.spec
    if spec is None:
        return Begin(mine, life.seq)
    same = not first_difference(spec, mine)
    # the platform repeats the command that began the run: what it wishes was obeyed then
    repeated = same and comer.identity in life.identities and mine.fresh == spec.fresh
    wishes = not repeated and (mine.fresh or mine.resume)
    obeyed = repeated and mine.fresh
    ring = life.mode == "ring"
    if life.end is not None:
        completed = life.end.outcome == "completed"
        cut_off = ring and same and not wishes and _was_cut_off(life, comer.node)
        late = comer.identity == spec.run or (completed and (repeated or cut_off))
        return Late(life.end) if late else Begin(mine, life.seq, obeyed=obeyed and not completed)
    if not ring and not attended:
        return Begin(mine, life.seq, obeyed=obeyed, gives_up=spec.run)
    if spec.secret_check and spec.secret_check != mine.secret_check:
        raise Unauthorized(
            f"this node's secret is not the one of job {job!r}",
            hint="give all nodes the same --secret-file (the first node's is the file `secret` in the job's folder)",
        )
    if ring and wishes and life.parts and not alive:
        return Begin(mine, life.seq, gives_up=spec.run)
    like_torchrun = comer.rendezvous and not ring
    if not same and not like_torchrun:
        raise _another(job, life, mine, alive)
    interrupted = ring and (life.phase == "interrupted" or (not alive and bool(life.parts)))
    # (of several nodes each says its own number only)
    newer = interrupted and not repeated and spec.max_nodes == 1
    wanted = mine.nproc_per_node if mine.nproc_per_node != (life.scaled or spec.nproc_per_node) else 0
    node = _name(job, comer, alive)
    if not like_torchrun and not (life.mode == "restart" and spec.max_nodes > 1):  # Otherwise it waits as a spare.
        _check_capacity(job, spec, alive)
    return Join(spec, node, interrupted, wanted if newer else 0)


def _was_cut_off(life: RunLife, node: str) -> bool:
    """True if a node may be one that left or was lost before the end, or stands in for one: it asks for no new run."""
    part = life.parts.get(node)
    return not (part is not None and part.done) and any(not part.done for part in life.parts.values())


def _another(job: str, life: RunLife, mine: JobSubmitted, alive: Collection[str]) -> UsageError:
    assert life.spec is not None
    different = first_difference(life.spec, mine)
    if alive:
        return UsageError(
            f"job {job!r} runs on {', '.join(sorted(alive))} with another {different}",
            hint=f"give another name with --job, or end it first: reknit stop --job {job}",
        )
    return UsageError(
        f"job {job!r} was interrupted and is not finished, with another {different}",
        hint="add --resume latest to resume that run with this command, add --resume never to start at step 0, "
        "or choose another name with --job",
    )


def _name(job: str, comer: JoiningNode, alive: Collection[str]) -> str:
    """The name under which the node takes part."""
    node = comer.node
    if node in alive:
        if comer.node_asked:
            raise UsageError(
                f"node {node!r} takes part in job {job!r} already", hint="give this one another name with --node"
            )
        number = 2
        while f"{node}-{number}" in alive:
            number += 1
        node = f"{node}-{number}"
    return node


def _check_capacity(job: str, spec: JobSubmitted, alive: Collection[str]) -> None:
    # the only node of a job has its spares itself
    more = -(-spec.spares // max(1, spec.nproc_per_node)) if spec.max_nodes > 1 else 0
    most = spec.max_nodes + more
    if len(alive) >= most:
        raise UsageError(
            f"job {job!r} takes no more nodes: {len(alive)} of {most} take part ({', '.join(sorted(alive))})",
            hint="submit it with a higher maximum: --nnodes MIN:MAX",
        )


def first_difference(theirs: JobSubmitted, mine: JobSubmitted) -> str:
    """The first thing in which two submissions of one job differ, in words; empty if they fit."""
    if _base(theirs.script) != _base(mine.script):
        return f"script: {_base(theirs.script)} there, {_base(mine.script)} here"
    for i, (there, here) in enumerate(itertools.zip_longest(theirs.args, mine.args)):
        if there != here:
            said = ["nothing" if arg is None else repr(arg) for arg in (there, here)]
            return f"argument {i + 1} of the script: {said[0]} there, {said[1]} here"
    if theirs.slots != mine.slots:
        return f"number of slots: {theirs.slots} there, {mine.slots} here"
    # of a job's folder the submission names the checkpoint in it
    if theirs.init_from and mine.init_from and _base(mine.init_from) not in theirs.init_from.split("/"):
        return f"--init-from: {theirs.init_from} there, {mine.init_from} here"
    return ""


def _base(script: str) -> str:
    # the same script may lie elsewhere on another machine
    return script.rpartition("/")[2]


def identity(given: str, env: Mapping[str, str], *, at_terminal: bool) -> str:
    """Return what the platform calls the run that this process is started for, "" if it does not say.

    `given`: `--run-id` or REKNIT_RUN_ID; a Kubernetes Job hands its uid over in that variable. A Slurm job that is
    requeued keeps its id, and its steps are counted from 0 again: so one that was completed before is not run a second
    time. An array's tasks have an id each. Whoever types a command in a shell within such a job means a new run each
    time, so there only what was given counts.
    """
    if given or at_terminal:
        return given
    if job := env.get("SLURM_JOB_ID", ""):
        step = env.get("SLURM_STEP_ID", "")
        return f"slurm-{job}" + (f".{step}" if step else "")
    torch = env.get("TORCHELASTIC_RUN_ID", "")
    return f"torchelastic-{torch}" if torch not in ("", "none") else ""
