"""What people and services say of a whole job."""

from __future__ import annotations

from typing import Literal

from .common import Event, ListedHost, Mode


class JobSubmitted(Event, frozen=True, tag="job.submitted"):
    """A run starts. Another submission for the same job is accepted only after `job.finished`.

    A field is filled automatically from the setting of the same name in `JobSettings` or `CheckpointSettings`.
    """

    run: str  # unique id of this run of the job
    script: str
    args: tuple[str, ...] = ()
    slots: int = 0  # 0: the script's own number holds
    seed: int = -1  # of what the script draws without a seed of its own; -1: the run's id
    min_nodes: int = 1
    max_nodes: int = 1
    nproc_per_node: int = 1
    spares: int = 0
    secret_check: str = ""
    """HMAC of the job's name under its secret: a node with another secret is refused before it starts anything."""
    checkpoint_dir: str = ""
    checkpoint_every_steps: int = 0
    checkpoint_every_seconds: float = 0.0
    checkpoint_overhead: float = 0.0  # part of the training's time that checkpoints may cost; 0: not asked for
    checkpoint_keep: int = 3
    keep_best: str = ""  # a metric whose best checkpoint is kept too, as `checkpoint.policy` reads it
    mode: Mode = "ring"  # The mode at submission. If it is undecided, `job.mode` follows.
    max_restarts: int = 100  # job-wide budget of worker restarts after failures
    stop_on_repeat: bool = True  # Restart mode: fail the run when two attempts in a row fail in the same way.
    stuck_after: float = 120.0  # Seconds that workers wait for one of them before it is evicted; 0 means no limit.
    hang_alert_after: float = 30.0  # Restart mode: seconds that ranks wait for one of them before an alert is raised.
    last_call: float = 3.0  # seconds to wait for more workers once the minimum is there
    resume: bool = False  # begin from the newest checkpoint of the line of `resume_run`
    resume_run: str = ""  # the earlier run that it goes on from; empty: that of the job's newest checkpoint
    first_run: str = ""  # the first run of that line, which names it for the script; empty: this one
    init_from: str = ""  # file or folder with the weights that it begins with; empty: those that the script builds
    init_digest: str = ""  # hash of these weights, hex
    fresh: bool = False  # it was to begin anew, whatever there was to go on with
    verify_weights: bool = False  # compare the weights of all workers in every step, before it is committed
    transport: str = "tcp"  # how gradients travel: tcp or nccl
    numerics: Literal["strict", "relaxed"] = "strict"
    """strict: a worker whose arithmetic differs is refused; relaxed: it is let in, and the run is not exact."""
    chaos: bool = False  # workers obey `job.chaos`
    gossip: Literal["train", "fast", "off"] = "off"
    """Figures of the gossip between agents; off where there is one node at most."""
    foresee: Literal["observe", "suggest", "act"] = "suggest"  # what follows from a failure that is foreseen
    autoscale: str = ""  # what the number of workers follows, as `config.scaling_goal` writes it

    @property
    def ring_stuck_after(self) -> float:
        """``stuck_after`` for ring mode, which always has a limit."""
        return self.stuck_after or 120.0


class ModeSelected(Event, frozen=True, tag="job.mode"):
    """A worker's script selected a mode. The first such event of a run decides; a different one fails the run."""

    run: str
    mode: Literal["restart", "ring"]
    worker: str
    reason: str  # What the script did, such as "called reknit.join()".


class ImportsRecorded(Event, frozen=True, tag="job.imports"):
    """The packages that a rank has imported. Every node, including spares, preloads them for the next restart."""

    run: str
    imports: bytes  # An encoded `worker.process.packages_to_preload.Imports`.


class HostsListed(Event, frozen=True, tag="job.hosts"):
    """The hosts that shall take part from now on, as a script or a file says; appended when that changes."""

    run: str
    hosts: tuple[ListedHost, ...]
    source: str = ""  # script or file, and the node that read it


class JobScaled(Event, frozen=True, tag="job.scaled"):
    """Somebody asked for another number of active workers in all."""

    workers: int
    reason: str = ""
    alert: str = ""  # the alert that it follows from, its `incident`; empty: a person asked


class DrainAsked(Event, frozen=True, tag="job.drain"):
    """Take a node or a worker out politely, at a step boundary."""

    target: str
    reason: str = ""
    replace: bool = False  # of a worker: it leaves once another one of its node has taken its place in the ring
    alert: str = ""  # the alert that it follows from, its `incident`; empty: a person asked


class JobStopAsked(Event, frozen=True, tag="job.stop"):
    """Stop the whole run: politely (drain all, last checkpoint) or at once."""

    reason: str = ""
    at_once: bool = False


class JobInexact(Event, frozen=True, tag="job.inexact"):
    """The run is not exact: a worker whose arithmetic differs takes part, or the script is not reproducible."""

    run: str
    worker: str  # whose arithmetic it is; empty: nobody's, the script draws numbers that depend on who computes
    incarnation: int
    node: str
    difference: str  # the first difference, in words


class JobDoubted(Event, frozen=True, tag="job.doubted"):
    """A step that a sole worker has committed may be wrong, and nobody can tell: who has it gives up its state."""

    run: str
    step: int  # the first step in doubt
    worker: str  # who holds other weights for it
    reason: str = ""


class ChaosAsked(Event, frozen=True, tag="job.chaos"):
    """Somebody asked for a fault, to see it found; a worker obeys only if the job was submitted with `chaos`."""

    worker: str
    fault: Literal["flip-bit"]
    target: Literal["weights", "moments", "result"] = "weights"
    """weights: a parameter; moments: a tensor of the optimizer; result: the next result, before it is applied."""
    at_step: int = -1  # not before this step; -1: at once
    bit: int = -1  # which bit of all the target's bits, counted from its first byte; -1: one that the worker chooses


class JobFinished(Event, frozen=True, tag="job.finished"):
    """The run is over."""

    run: str
    outcome: Literal["completed", "failed", "stopped"]
    reason: str = ""
    step: int = 0
    state_hash: str = ""
    root_worker: str = ""  # where a failure began, if it failed
