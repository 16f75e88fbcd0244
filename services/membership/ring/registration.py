"""Accepts the registering workers that have the run's configuration, numerics, script and dataset.

A worker keeps its ID across restarts, and its incarnation distinguishes its lifetimes. The first
accepted worker defines the run's configuration. A rejection is only recorded here. The next tick
publishes it as `WorkerRefused`, which `on_refused` then receives from the event log.

Each ``*_difference`` function describes the first difference, or returns ``None`` if there is none.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from itertools import zip_longest

import msgspec

from reknit.events import DatasetFingerprint, RunConfiguration, WorkerRefused, WorkerRegistered
from reknit.events.common import Order
from reknit.job.sampling.dataset_content import find_differences, is_same_data
from reknit.services.membership.state import WorkerIncarnation, key_of

from .state import RingState, Worker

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
_STORED_NAMES = {each.name: each.encode_name for each in msgspec.structs.fields(RunConfiguration)}
# The numerics that follow from the accelerator's model and the instruction set of the CPU.
_HARDWARE = ("device_model", "machine", "cpu_capability", "nnpack")
_MAX_SAMPLES = 4  # The most samples that a message lists.


def on_registered(log_state: RingState, event: WorkerRegistered, seq: int) -> bool:
    """Accept or reject a worker's request to join the job. Return False if it is obsolete."""
    name, terms = event.worker, event.terms
    worker = Worker(
        name,
        event.incarnation,
        event.node,
        event.pid,
        event.address,
        event.client_id,
        state_step=event.state_step if event.state_step >= 0 else None,
        seq=seq,
        dataset=terms.dataset_fingerprint,
        source_digests=terms.source_digests,
    )
    key = worker.key
    if not log_state.run or key in log_state.refusals:
        return False

    previous = log_state.workers.get(name)
    if previous and (previous.key, previous.pid, previous.address) == (
        key,
        event.pid,
        event.address,
    ):
        # A new event log may lack the configuration, which this accepted worker then defines.
        log_state.terms = log_state.terms or terms
        _register_again(log_state, previous, worker)
        return True
    if key in log_state.endings:
        return False
    if reason := _rejection_reason(log_state, event):
        log_state.refusals[key] = reason
        return True

    if previous and previous.is_process(event.node, event.pid) and _is_evicted(log_state, previous):
        log_state.node_histories[event.node].record_worker_rejoin(log_state.clock)
    for other in log_state.workers.values():
        if other.worker == name:
            detail = f"replaced by incarnation {event.incarnation}"
        elif other.address == event.address:  # A port has only one listener.
            detail = f"address {other.address} was taken over by {name}"
        else:
            continue
        if other.key not in log_state.endings:
            log_state.end_process(other.key, "died", "join", name, detail)
    if difference := _tolerated_difference(log_state, terms):
        log_state.inexact_workers[key] = difference
    log_state.mark_found(event.node)
    log_state.terms = log_state.terms or terms
    log_state.workers[name] = worker
    log_state.drains.discard(name)
    return True


def _register_again(log_state: RingState, previous: Worker, worker: Worker) -> None:
    """Handle a process that registers a second time, after an eviction or in a new event log."""
    if _is_evicted(log_state, previous):
        log_state.node_histories[worker.node].record_worker_rejoin(log_state.clock)
        log_state.mark_found(worker.node)
        del log_state.endings[worker.key]
        worker.leaving, worker.unsaved = previous.leaving, previous.unsaved
        log_state.workers[worker.worker] = worker
    elif not log_state.termination_of(previous):
        previous.is_inherited = False
        previous.client_id = worker.client_id
        previous.dataset = worker.dataset
        previous.source_digests = worker.source_digests


def _is_evicted(log_state: RingState, worker: Worker) -> bool:
    ending = log_state.termination_of(worker)
    return ending is not None and ending.how == "evicted"


def on_refused(log_state: RingState, event: WorkerRefused) -> None:
    """Record that a worker was rejected, either when it registered or later by its peers."""
    key = key_of(event)
    log_state.announced_refusals.add(key)
    # After a rejected registration, a live worker with the same key is a different process.
    if log_state.live_worker(*key) and key not in log_state.refusals:
        detail = f"rejected: {event.reason}"
        log_state.end_process(key, "died", "verification", "peers", detail)
        log_state.refusals[key] = event.reason


def _rejection_reason(log_state: RingState, event: WorkerRegistered) -> str | None:
    if event.run != log_state.run:
        return f"the worker belongs to run {event.run}, but the current run is {log_state.run}"
    other = log_state.live_worker(event.worker)
    if other and (event.node != other.node or event.incarnation <= other.incarnation):
        return (
            f"worker ID {event.worker} is already in use by pid {other.pid} on {other.node} at "
            f"{other.address} (incarnation {other.incarnation})"
        )
    job = log_state.terms
    if not job:
        return None
    reason = configuration_difference(job, event.terms)
    if log_state.spec.numerics == "strict":
        reason = (
            reason
            or forbidden_numerics_difference(job, event.terms)
            or _script_difference(log_state, event)
        )
    if reason or not (log_state.has_committed or log_state.has_ring):
        return reason  # Before the start, `minority_datasets` compares the datasets.
    for peer in _by_arrival(log_state.workers_of(log_state.members)):
        if peer.dataset.samples and peer.worker != event.worker:
            return _dataset_difference(peer, event.terms.dataset_fingerprint)
    return None


def _tolerated_difference(log_state: RingState, terms: RunConfiguration) -> str | None:
    """Describe why an accepted worker may prevent bitwise identical results."""
    if log_state.terms:
        return numerics_difference(log_state.terms, terms)
    indices = find_differences(log_state.resumed_fingerprint, terms.dataset_fingerprint)
    if indices is None:
        return None
    return (
        "the dataset has changed since the run was interrupted (different content in "
        f"{_format_samples(indices)})"
    )


# -------------------------------------------------------------------------------- Run configuration


def _differs(what: str, job: object, worker: object) -> str | None:
    return f"{what} differs: the job has {job}, this worker has {worker}" if job != worker else None


def configuration_difference(job: RunConfiguration, worker: RunConfiguration) -> str | None:
    """Describe the first configuration difference that prevents a worker from joining."""
    for name in _PLAIN_FIELDS:
        if difference := _differs(_STORED_NAMES[name], getattr(job, name), getattr(worker, name)):
            return difference
    # A Trainer has no such digest, because its workers compare the samples of each step.
    if len({job.sampler_order_digest, worker.sampler_order_digest} - {0}) > 1:
        if job.order == Order.STREAM:
            return (
                "the stream starts with different samples on this worker. Check for different "
                "files, a different file order, or an unseeded shuffle."
            )
        return (
            "the sampler yields the first epoch in a different order on this worker. Check "
            "whether it depends on the time, the process ID, hash() or a set."
        )
    return _tensor_difference(job, worker) or _verification_difference(job, worker)


def _tensor_difference(job: RunConfiguration, worker: RunConfiguration) -> str | None:
    # The order of the tensors matters, because it defines the layout of the all-reduce.
    for index, (expected, found) in enumerate(zip_longest(job.parameters, worker.parameters)):
        if expected is None:
            return (
                f"tensor {index} is unexpected: this worker tracks '{found}', but the job tracks "
                f"{index}"
            )
        if found is None:
            return (
                f"tensor {index} is missing: the job tracks '{expected}', but this worker tracks "
                f"only {index} tensors"
            )
        if expected != found:
            return f"tensor {index} differs: the job has '{expected}', this worker has '{found}'"
    return None


def _verification_difference(job: RunConfiguration, worker: RunConfiguration) -> str | None:
    if job.verify != worker.verify:
        if job.verify:
            return "verify_weights differs: the job has it on, this worker has it off"
        return "verify_weights differs: the job has it off, this worker has it on"
    # The digest of the weights is computed differently on an accelerator.
    devices = _differs("the device type", job.numerics.get("device"), worker.numerics.get("device"))
    if job.verify and devices:
        return f"{devices}. Weights on different device types cannot be compared."
    return None


def forbidden_numerics_difference(job: RunConfiguration, worker: RunConfiguration) -> str | None:
    """Describe a difference in numerics for which `--numerics strict` rejects a worker."""
    # Nondeterministic kernels are not bitwise reproducible on any hardware, so it may differ.
    is_reproducible = job.deterministic_kernels or worker.deterministic_kernels
    return numerics_difference(job, worker, () if is_reproducible else _HARDWARE)


def numerics_difference(
    job: RunConfiguration, worker: RunConfiguration, ignored: Collection[str] = ()
) -> str | None:
    """Describe a difference in numerical settings that could prevent bitwise identical results."""
    for name in sorted({*job.numerics, *worker.numerics}.difference(ignored)):
        if difference := _differs(
            f"numerics.{name}",
            job.numerics.get(name, "nothing"),
            worker.numerics.get(name, "nothing"),
        ):
            return difference
    return None


# ------------------------------------------------------------------------------- Script and dataset


def _script_difference(log_state: RingState, event: WorkerRegistered) -> str | None:
    """Compare a worker's script, which it lists first, and its modules with those of its peers.

    Modules may legitimately differ between nodes, for example in local paths. A module is therefore
    compared only with the version that the same node ran before, or on which several nodes agree.
    """
    # An interrupted run resumes with edited code, so the workers of earlier launchers do not count.
    node = log_state.nodes.get(event.node)
    peers = [
        peer
        for peer in log_state.workers.values()
        if not (node and peer.seq < node.seq and log_state.termination_of(peer))
    ]
    for position, (name, digest) in enumerate(event.terms.source_digests.items()):
        by_node = defaultdict(set)
        for peer in peers:
            if name in peer.source_digests:
                by_node[peer.node].add(peer.source_digests[name])
        versions = set[str]().union(*by_node.values())
        is_shared = len(versions) == 1 and (position == 0 or len(by_node) > 1)
        expected = versions if is_shared else by_node.get(event.node)
        if expected and digest not in expected:
            return (
                f"{name} differs from the other workers' copy: it was edited during the run or "
                "not copied to this node"
            )
    return None


def minority_datasets(workers: Iterable[Worker]) -> dict[WorkerIncarnation, str]:
    """Return why to reject each worker without the majority's dataset. The earliest wins a tie."""
    groups: list[list[Worker]] = []
    for worker in _by_arrival(workers):
        for group in groups:
            if is_same_data(group[0].dataset, worker.dataset):
                group.append(worker)
                break
        else:
            groups.append([worker])
    groups.sort(key=len, reverse=True)
    return {
        worker.key: reason
        for group in groups[1:]
        for worker in group
        if (reason := _dataset_difference(groups[0][0], worker.dataset))
    }


def _by_arrival(workers: Iterable[Worker]) -> list[Worker]:
    return sorted(workers, key=lambda worker: worker.seq)


def _dataset_difference(reference: Worker, dataset: DatasetFingerprint) -> str | None:
    if is_same_data(reference.dataset, dataset):
        return None
    samples = _format_samples(find_differences(reference.dataset, dataset))
    return (
        f"its data or labels differ from those of {reference.worker} in {samples} of the dataset. "
        "Check for different files or file order, an unseeded split (see --seed), and values "
        "from hash() or a set."
    )


def _format_samples(indices: Sequence[int] | None) -> str:
    if not indices:
        return "some samples"
    listed = ", ".join(map(str, indices[:_MAX_SAMPLES]))
    if len(indices) > _MAX_SAMPLES:
        listed += ", …"
    return f"sample {listed}" if len(indices) == 1 else f"samples {listed}"
