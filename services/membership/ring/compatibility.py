"""Checks that a worker has the same run configuration, numerics, dataset and script as the rest of the job."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import zip_longest

from reknit.events import Content, Terms, WorkerRegistered
from reknit.job.sampling.dataset_content import find_differences
from reknit.services.membership.admission import may_start
from reknit.services.membership.state import LocalObservations, LogState, Worker, WorkerIncarnation

# ---------------------------------------------------------------------------------------------------- Run configuration


_PLAIN = (
    *(
        "slots",
        "micro_batch",
        "samples",
        "epochs",
        "seed",
        "transport",
        "order",
        "left_out",
        "batches",
        "most",
    ),
    *("accumulate", "block_size", "gradient_dtype"),
)
_HARDWARE = ("device_model", "machine", "cpu_capability", "nnpack")
"""The numerics that follow from a worker's accelerator model and from the instruction set of its
host CPU.
"""


def configuration_difference(job: Terms, worker: Terms) -> str:
    """Describe the first configuration difference that prevents a worker from joining; empty if there is none."""
    for name in _PLAIN:
        ours = getattr(job, name)
        theirs = getattr(worker, name)
        if ours != theirs:
            return f"{name} differs: the job has {ours}, this worker has {theirs}"
    if job.drawn != worker.drawn and job.order == "stream":
        return (
            "the stream starts with different samples on this worker. Check for different files, "
            "a different file order, or an unseeded shuffle."
        )
    if job.drawn != worker.drawn:
        return (
            "the sampler yields the first epoch in a different order on this worker. Check "
            "whether it depends on the time, the process ID, hash() or a set."
        )
    if job.parameters != worker.parameters:
        return _describe_tensor_difference(job.parameters, worker.parameters)
    return _verification_difference(job, worker)


def _verification_difference(job: Terms, worker: Terms) -> str:
    """Describe why a worker's weights cannot be compared with those of the job; empty if nothing prevents it."""
    if job.verify != worker.verify:
        job_mode, worker_mode = ("on" if terms.verify else "off" for terms in (job, worker))
        return (
            f"verify_weights differs: the job has it {job_mode}, this worker has it {worker_mode}"
        )
    ours = job.numerics.get("device")
    theirs = worker.numerics.get("device")
    # The digest of the weights is computed differently on an accelerator.
    if job.verify and ours != theirs:
        return (
            f"the device type differs: the job has {ours}, this worker has {theirs}. Weights on "
            "different device types cannot be compared."
        )
    return ""


def forbidden_numerics_difference(job: Terms, worker: Terms) -> str:
    """Describe a difference in numerics for which `--numerics strict` rejects a worker; empty if there is none.

    A run with nondeterministic kernels is not bitwise reproducible on any hardware, so its hardware
    may differ.
    """
    deterministic = job.deterministic_kernels or worker.deterministic_kernels
    return numerics_difference(job, worker, ignored=() if deterministic else _HARDWARE)


def numerics_difference(job: Terms, worker: Terms, *, ignored: Collection[str] = ()) -> str:
    """Describe a difference between a worker's numerical settings and the job's, or return an empty string.

    Such a difference could prevent bitwise identical results.
    """
    for name in sorted(job.numerics.keys() | worker.numerics.keys()):
        ours = job.numerics.get(name, "nothing")
        theirs = worker.numerics.get(name, "nothing")
        if ours != theirs and name not in ignored:
            return f"numerics.{name} differs: the job has {ours}, this worker has {theirs}"
    return ""


def _describe_tensor_difference(ours: tuple[str, ...], theirs: tuple[str, ...]) -> str:
    """Describe the first difference between the job's list of model tensors and a worker's list.

    The order of the tensors matters, because it defines the layout of the all-reduce.
    """
    for index, (job_tensor, other_tensor) in enumerate(zip_longest(ours, theirs)):
        if job_tensor == other_tensor:
            continue
        if job_tensor is None:
            return (
                f"tensor {index} is unexpected: this worker tracks '{other_tensor}', but the job "
                f"tracks {len(ours)}"
            )
        if other_tensor is None:
            return (
                f"tensor {index} is missing: the job tracks '{job_tensor}', but this worker "
                f"tracks only {len(theirs)} tensors"
            )
        return (
            f"tensor {index} differs: the job has '{job_tensor}', this worker has '{other_tensor}'"
        )
    return ""


# --------------------------------------------------------------------------------------------------- Dataset and script
# Before a ring starts, the majority of workers defines the run's dataset; a tie goes to the
# earliest worker. A worker that joins later is compared with a current member.
#
# A script may have been edited since the run started, or not copied to a node. Imported modules may
# legitimately differ between nodes, for example in local paths. A module is therefore only compared
# with the version that the same node ran before, or with a version on which several nodes agree.


_LISTED = 4


def mismatched_workers(
    log_state: LogState, local: LocalObservations, now: float
) -> dict[WorkerIncarnation, str]:
    """Return the workers to reject at the start of training because their dataset differs, each with the reason."""
    if log_state.has_ring or log_state.has_committed:
        return {}
    present = sorted(
        (w for w in log_state.workers.values() if w.key not in log_state.endings),
        key=lambda w: w.seq,
    )
    return minority_datasets(present) if may_start(log_state, local, present, now) else {}


def minority_datasets(workers: Sequence[Worker]) -> dict[WorkerIncarnation, str]:
    """Return the workers whose dataset differs from the majority's, each with the reason."""
    groups: list[list[Worker]] = []
    for worker in workers:
        alike = next(
            (g for g in groups if find_differences(g[0].content, worker.content) is None), None
        )
        if alike is None:
            groups.append([worker])
        else:
            alike.append(worker)
    if len(groups) < 2:
        return {}
    majority = max(groups, key=len)
    return {
        w.key: _describe_dataset_difference(majority[0], w)
        for group in groups
        if group is not majority
        for w in group
    }


def dataset_difference(log_state: LogState, event: WorkerRegistered) -> str:
    """Describe how a joining worker's dataset differs from that of a started run; empty if it matches."""
    if not log_state.has_committed and not log_state.has_ring:
        return ""
    present = sorted(
        (w for w in log_state.workers.values() if w.key in log_state.member_keys),
        key=lambda w: w.seq,
    )
    known = next((w for w in present if w.content.samples and w.worker != event.worker), None)
    if known is None or find_differences(known.content, event.terms.content) is None:
        return ""
    return _describe_dataset_difference(
        known, Worker(event.worker, 0, "", 0, "", content=event.terms.content)
    )


def dataset_fingerprint(log_state: LogState) -> Content:
    """Return the fingerprint of the job's dataset, which is used to detect changed data when the run is resumed."""
    present = (
        w
        for w in log_state.workers.values()
        if w.key not in log_state.refusals and w.content.samples
    )
    return (
        next(present, Worker("", 0, "", 0, "")).content
        if log_state.has_committed
        else log_state.content
    )


def dataset_change(log_state: LogState, event: WorkerRegistered) -> str:
    """Describe how the first worker's dataset differs from that of the resumed run; empty if it matches."""
    which = find_differences(log_state.content, event.terms.content)
    if which is None:
        return ""
    return (
        "the dataset has changed since the run was interrupted (different content in "
        f"{_samples(which)})"
    )


def script_difference(log_state: LogState, event: WorkerRegistered) -> str:
    """Describe the first source file in which a joining worker differs from the others; empty if there is none."""
    for place, (name, digest) in enumerate(event.terms.code.items()):
        known = [(w.node, w.code[name]) for w in log_state.workers.values() if name in w.code]
        on_node = {text for node, text in known if node == event.node}
        agreed = (
            {text for _, text in known}
            if place == 0 or len({node for node, _ in known}) > 1
            else set()
        )
        reference = on_node or (agreed if len(agreed) == 1 else set())
        if reference and digest not in reference:
            return (
                f"{name} differs from the other workers' copy: it was edited during the run or "
                "not copied to this node"
            )
    return ""


def _describe_dataset_difference(reference: Worker, other: Worker) -> str:
    what = _samples(find_differences(reference.content, other.content) or ())
    return (
        f"its data or labels differ from those of {reference.worker} in {what} of the dataset. "
        "Check for different files or file order, an unseeded split (see --seed), and values "
        "from hash() or a set."
    )


def _samples(which: Sequence[int]) -> str:
    named = ", ".join(map(str, which[:_LISTED])) + (", …" if len(which) > _LISTED else "")
    return f"sample{'s' if len(which) > 1 else ''} {named}" if which else "some samples"
