"""Checks that a worker has the same run configuration, numerics, dataset and script as the rest of the job."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest

from reknit.events import Content, Terms, WorkerRegistered
from reknit.sampling.dataset_content import differing

from .admission import may_begin
from .state import LocalObservations, LogState, Worker, WorkerIncarnation

# ---------------------------------------------------------------------------------------------------- Run configuration


_PLAIN = (
    *("slots", "micro_batch", "samples", "epochs", "seed", "transport", "order", "left_out", "batches", "most"),
    "accumulate",
)


def configuration_difference(job: Terms, worker: Terms) -> str:
    """Return the first difference with which the worker could not take part at all, or an empty string."""
    for name in _PLAIN:
        ours, theirs = getattr(job, name), getattr(worker, name)
        if ours != theirs:
            return f"{name} differs: the job has {ours}, this worker has {theirs}"
    if job.drawn != worker.drawn and job.order == "stream":
        return (
            "the stream differs: it begins with other samples here. Other files, another order of them, or a shuffle "
            "without a seed of its own?"
        )
    if job.drawn != worker.drawn:
        return (
            "the sampler differs: it gives the samples of the first epoch in another order here. It draws from "
            "something that is not the same everywhere: the time, a process's number, hash() or a set"
        )
    if job.parameters != worker.parameters:
        return _parameters(job.parameters, worker.parameters)
    if job.verify != worker.verify:
        ours, theirs = ("on" if terms.verify else "off" for terms in (job, worker))
        return f"verify_weights differs: the job has it {ours}, this worker {theirs}"
    return ""


def numerics_difference(job: Terms, worker: Terms) -> str:
    """Return the first difference that lets the worker compute other bits than the job's, or an empty string."""
    for name in sorted(job.numerics.keys() | worker.numerics.keys()):
        ours, theirs = job.numerics.get(name, "nothing"), worker.numerics.get(name, "nothing")
        if ours != theirs:
            return f"numerics.{name} differs: the job has {ours}, this worker has {theirs}"
    return ""


def _parameters(ours: tuple[str, ...], theirs: tuple[str, ...]) -> str:
    """Name the first tensor that is missing, added or of another shape; order counts, it is the reduction's."""
    for index, (mine, its) in enumerate(zip_longest(ours, theirs)):
        if mine == its:
            continue
        if mine is None:
            return f"tensor {index} is one too many: this worker tracks '{its}', the job tracks {len(ours)}"
        if its is None:
            return f"tensor {index} is missing: the job tracks '{mine}', this worker only {len(theirs)}"
        return f"tensor {index} differs: the job has '{mine}', this worker has '{its}'"
    return ""


# --------------------------------------------------------------------------------------------------- Dataset and script
# Before a ring begins, the data that most of the workers have are the run's, of equally many those of who came first.
# Whoever comes later is compared with a worker that is there.
#
# A script may have been edited since the run began, or not have been copied to a node. Modules may differ between nodes
# (one that holds their paths, say): they count where the node itself has run another text, or where several agree.


_LISTED = 4


def mismatched_workers(record: LogState, sight: LocalObservations, now: float) -> dict[WorkerIncarnation, str]:
    """Return workers that must not begin together with the others, and why; nobody before a ring may begin."""
    if record.knit or record.began:
        return {}
    there = sorted((w for w in record.workers.values() if w.life not in record.endings), key=lambda w: w.seq)
    return minority_datasets(there) if may_begin(record, sight, there, now) else {}


def minority_datasets(workers: Sequence[Worker]) -> dict[WorkerIncarnation, str]:
    """Return those of the workers, in order of arrival, whose data are not those of most, and why."""
    groups: list[list[Worker]] = []
    for worker in workers:
        alike = next((g for g in groups if differing(g[0].content, worker.content) is None), None)
        if alike is None:
            groups.append([worker])
        else:
            alike.append(worker)
    if len(groups) < 2:
        return {}
    most = max(groups, key=len)
    return {w.life: _describe_dataset_difference(most[0], w) for group in groups if group is not most for w in group}


def dataset_difference(record: LogState, event: WorkerRegistered) -> str:
    """Why a newcomer's data do not fit those of a run that has begun; empty if they do."""
    if not record.began and not record.knit:
        return ""
    there = sorted((w for w in record.workers.values() if w.life in record.lives), key=lambda w: w.seq)
    known = next((w for w in there if w.content.samples and w.worker != event.worker), None)
    if known is None or differing(known.content, event.terms.content) is None:
        return ""
    return _describe_dataset_difference(known, Worker(event.worker, 0, "", 0, "", content=event.terms.content))


def content_of(record: LogState) -> Content:
    """Return what the dataset held in a run, for one that goes on from it; of who was let in."""
    there = (w for w in record.workers.values() if w.life not in record.refusals and w.content.samples)
    return next(there, Worker("", 0, "", 0, "")).content if record.began else record.content


def dataset_change(record: LogState, event: WorkerRegistered) -> str:
    """Say what the first worker of a run finds changed in its data since the run before; empty if nothing is."""
    which = differing(record.content, event.terms.content)
    if which is None:
        return ""
    return f"the dataset has changed since the run was interrupted: {_samples(which)} hold other content now"


def script_difference(record: LogState, event: WorkerRegistered) -> str:
    """Name a file of the newcomer's script that is not what the others run; empty if there is none."""
    for place, (name, digest) in enumerate(event.terms.code.items()):
        known = [(w.node, w.code[name]) for w in record.workers.values() if name in w.code]
        here = {text for node, text in known if node == event.node}
        agreed = {text for _, text in known} if place == 0 or len({node for node, _ in known}) > 1 else set()
        right = here or (agreed if len(agreed) == 1 else set())
        if right and digest not in right:
            return f"{name} is not what the others run: it was changed since the run began, or not copied to this node"
    return ""


def _describe_dataset_difference(right: Worker, other: Worker) -> str:
    what = _samples(differing(right.content, other.content) or ())
    return (
        f"its data or labels differ from those of {right.worker}: {what} of the dataset hold other content there. "
        "Check for different files or file order, an unseeded split (see --seed), and values from hash() or a set."
    )


def _samples(which: Sequence[int]) -> str:
    named = ", ".join(map(str, which[:_LISTED])) + (", …" if len(which) > _LISTED else "")
    return f"sample{'s' if len(which) > 1 else ''} {named}" if which else "some samples"
