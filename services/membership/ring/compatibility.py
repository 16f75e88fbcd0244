"""Checks that a worker has the job's run configuration, numerics, dataset and script.

Each ``*_difference`` function describes the first difference, or returns ``None`` if there is none.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Sequence
from itertools import zip_longest

import msgspec

from reknit.events import DatasetFingerprint, RunConfiguration, WorkerRegistered
from reknit.events.common import Order
from reknit.job.sampling.dataset_content import find_differences, is_same_data
from reknit.services.membership.local_state import LocalObservations
from reknit.services.membership.participants import Worker, WorkerIncarnation
from reknit.services.membership.state import LogState

from .admission import may_start, nodes_of

# -------------------------------------------------------------------------------- Run configuration


# The fields of `RunConfiguration` whose values are shown if they differ.
_PLAIN_FIELDS = (
    "slots",
    "micro_batch",
    "samples",
    "epochs",
    "seed",
    "transport",
    "order",
    "dropped_samples",
    "batches",
    "max_steps",
    "accumulate",
    "block_size",
    "gradient_dtype",
)
# Messages use the names that the event log shows.
_STORED_NAMES = {
    field.name: field.encode_name for field in msgspec.structs.fields(RunConfiguration)
}
# The numerics that follow from a worker's accelerator model and from the instruction set of its
# host CPU.
_HARDWARE = ("device_model", "machine", "cpu_capability", "nnpack")


def configuration_difference(job: RunConfiguration, worker: RunConfiguration) -> str | None:
    """Describe the first configuration difference that prevents a worker from joining."""
    for name in _PLAIN_FIELDS:
        job_value = getattr(job, name)
        worker_value = getattr(worker, name)
        if job_value != worker_value:
            return (
                f"{_STORED_NAMES[name]} differs: the job has {job_value}, "
                f"this worker has {worker_value}"
            )

    if job.sampler_order_digest != worker.sampler_order_digest and job.order == Order.STREAM:
        return (
            "the stream starts with different samples on this worker. Check for different files, "
            "a different file order, or an unseeded shuffle."
        )
    if job.sampler_order_digest != worker.sampler_order_digest:
        return (
            "the sampler yields the first epoch in a different order on this worker. Check "
            "whether it depends on the time, the process ID, hash() or a set."
        )
    if job.parameters != worker.parameters:
        return _describe_tensor_difference(job.parameters, worker.parameters)
    return _verification_difference(job, worker)


def _verification_difference(job: RunConfiguration, worker: RunConfiguration) -> str | None:
    """Describe why a worker's weights cannot be compared with those of the job."""
    if job.verify != worker.verify:
        if job.verify:
            return "verify_weights differs: the job has it on, this worker has it off"
        return "verify_weights differs: the job has it off, this worker has it on"

    job_value = job.numerics.get("device")
    worker_value = worker.numerics.get("device")
    # The digest of the weights is computed differently on an accelerator.
    if job.verify and job_value != worker_value:
        return (
            f"the device type differs: the job has {job_value}, this worker has {worker_value}. "
            "Weights on different device types cannot be compared."
        )
    return None


def forbidden_numerics_difference(job: RunConfiguration, worker: RunConfiguration) -> str | None:
    """Describe a difference in numerics for which `--numerics strict` rejects a worker.

    A run with nondeterministic kernels is not bitwise reproducible on any hardware, so its hardware
    may differ.
    """
    if job.deterministic_kernels or worker.deterministic_kernels:
        return numerics_difference(job, worker)
    return numerics_difference(job, worker, ignored=_HARDWARE)


def numerics_difference(
    job: RunConfiguration, worker: RunConfiguration, *, ignored: Collection[str] = ()
) -> str | None:
    """Describe a difference in numerical settings that could prevent bitwise identical results."""
    for name in sorted(job.numerics.keys() | worker.numerics.keys()):
        job_value = job.numerics.get(name, "nothing")
        worker_value = worker.numerics.get(name, "nothing")
        if job_value != worker_value and name not in ignored:
            return (
                f"numerics.{name} differs: the job has {job_value}, this worker has {worker_value}"
            )
    return None


def _describe_tensor_difference(
    job_tensors: tuple[str, ...], worker_tensors: tuple[str, ...]
) -> str | None:
    """Describe the first difference between the job's list of model tensors and a worker's list.

    The order of the tensors matters, because it defines the layout of the all-reduce.
    """
    for index, (job_tensor, worker_tensor) in enumerate(zip_longest(job_tensors, worker_tensors)):
        if job_tensor == worker_tensor:
            continue
        if job_tensor is None:
            return (
                f"tensor {index} is unexpected: this worker tracks '{worker_tensor}', but the job "
                f"tracks {len(job_tensors)}"
            )
        if worker_tensor is None:
            return (
                f"tensor {index} is missing: the job tracks '{job_tensor}', but this worker "
                f"tracks only {len(worker_tensors)} tensors"
            )
        return (
            f"tensor {index} differs: the job has '{job_tensor}', this worker has '{worker_tensor}'"
        )
    return None


# ------------------------------------------------------------------------------- Dataset and script
# Before a ring starts, the majority of workers defines the run's dataset; a tie goes to the
# earliest worker. A worker that joins later is compared with a current member.
#
# A script may have been edited since the run started, or not copied to a node. Imported modules may
# legitimately differ between nodes, for example in local paths. A module is therefore only compared
# with the version that the same node ran before, or with a version on which several nodes agree.


_MAX_SAMPLES = 4  # The maximum number of samples that a message lists.


def mismatched_workers(
    log_state: LogState, local: LocalObservations, now: float
) -> dict[WorkerIncarnation, str]:
    """Return the workers to reject for their dataset before training, each with the reason."""
    if log_state.has_ring or log_state.has_committed:
        return {}
    present = sorted(log_state.live_workers, key=lambda worker: worker.seq)
    if not may_start(log_state, local, present, now):
        return {}
    return minority_datasets(present)


def minority_datasets(workers: Sequence[Worker]) -> dict[WorkerIncarnation, str]:
    """Return the workers whose dataset differs from the majority's, each with the reason.

    `workers` must be in order of arrival, because the earliest worker decides a tie.
    """
    groups: list[list[Worker]] = []
    for worker in workers:
        for group in groups:
            if is_same_data(group[0].dataset, worker.dataset):
                group.append(worker)
                break
        else:
            groups.append([worker])
    if len(groups) < 2:
        return {}

    majority = max(groups, key=len)
    groups.remove(majority)
    return {
        worker.key: _describe_dataset_difference(majority[0], worker.dataset)
        for worker in itertools.chain.from_iterable(groups)
    }


def dataset_difference(log_state: LogState, event: WorkerRegistered) -> str | None:
    """Describe how a joining worker's dataset differs from that of a run that has started."""
    if not log_state.has_committed and not log_state.has_ring:
        return None
    members = [
        worker for worker in log_state.workers.values() if worker.key in log_state.member_keys
    ]
    peers = [
        worker for worker in members if worker.dataset.samples and worker.worker != event.worker
    ]
    if not peers:
        return None

    reference = min(peers, key=lambda worker: worker.seq)
    if is_same_data(reference.dataset, event.terms.dataset_fingerprint):
        return None
    return _describe_dataset_difference(reference, event.terms.dataset_fingerprint)


def dataset_fingerprint(log_state: LogState) -> DatasetFingerprint:
    """Return the fingerprint of the job's dataset, with which a resumed run detects changes."""
    if not log_state.has_committed:
        return log_state.compatibility.resumed_fingerprint
    for worker in log_state.workers.values():
        if worker.key not in log_state.compatibility.refusals and worker.dataset.samples:
            return worker.dataset
    return DatasetFingerprint()


def dataset_change_since_interruption(log_state: LogState, event: WorkerRegistered) -> str | None:
    """Describe how the first worker's dataset differs from that of the resumed run."""
    indices = find_differences(
        log_state.compatibility.resumed_fingerprint, event.terms.dataset_fingerprint
    )
    if indices is None:
        return None
    return (
        "the dataset has changed since the run was interrupted (different content in "
        f"{_format_samples(indices)})"
    )


def script_difference(log_state: LogState, event: WorkerRegistered) -> str | None:
    """Describe the first source file in which a joining worker differs from its peers."""
    # A worker lists its script first, followed by the imported modules.
    for position, (name, digest) in enumerate(event.terms.source_digests.items()):
        expected = _expected_digests(log_state, event.node, name, is_script=position == 0)
        if expected and digest not in expected:
            return (
                f"{name} differs from the other workers' copy: it was edited during the run or "
                "not copied to this node"
            )
    return None


def _expected_digests(log_state: LogState, node: str, name: str, *, is_script: bool) -> set[str]:
    """Return the versions of a source file that a node may run; empty if any is acceptable."""
    workers = [worker for worker in log_state.workers.values() if name in worker.source_digests]
    on_node = {worker.source_digests[name] for worker in workers if worker.node == node}
    if on_node:
        return on_node

    digests = {worker.source_digests[name] for worker in workers}
    is_shared = is_script or len(nodes_of(workers)) > 1
    if is_shared and len(digests) == 1:
        return digests
    return set()


def _describe_dataset_difference(reference: Worker, content: DatasetFingerprint) -> str:
    samples = _format_samples(find_differences(reference.dataset, content))
    return (
        f"its data or labels differ from those of {reference.worker} in {samples} of the dataset. "
        "Check for different files or file order, an unseeded split (see --seed), and values "
        "from hash() or a set."
    )


def _format_samples(indices: Sequence[int] | None) -> str:
    if not indices:
        return "some samples"
    if len(indices) == 1:
        return f"sample {indices[0]}"
    listed = ", ".join(map(str, indices[:_MAX_SAMPLES]))
    if len(indices) > _MAX_SAMPLES:
        listed += ", …"
    return f"samples {listed}"
