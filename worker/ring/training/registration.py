"""Registers a worker with the job, with the run configuration that must match on all workers."""

from __future__ import annotations

import os
from pathlib import Path

from reknit.bus.bus_thread import BusThread
from reknit.events import DatasetFingerprint, RunConfiguration, WorkerRegistered
from reknit.job.sampling.sample_order import configuration_fields
from reknit.worker.process import script_snapshot
from reknit.worker.process.preloading import recorder
from reknit.worker.ring.data import dataset_fingerprint
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.module_buffers import preserve_buffers_and_rng
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.runtime.driver import RingDriver

from .numerics import has_deterministic_kernels, numeric_contract


class Registration:
    """Publishes ``worker.registered`` before the first step, and again after each eviction.

    Call `record_code_and_data` once before `send`.

    Args:
        bus: The connection to the broker, or None if the script runs without a launcher.
        accumulate: The gradient accumulation, as in `RunConfiguration`. For example,
            ``{0: 1, 500: 4}`` accumulates 4 steps per optimizer update from step 500 on.
    """

    def __init__(
        self,
        driver: RingDriver,
        tracked: Tracked,
        batches: Batches,
        bus: BusThread | None,
        accumulate: dict[int, int],
    ) -> None:
        # The run configuration with which this worker has registered last.
        self.terms: RunConfiguration | None = None
        self._accumulate = accumulate
        self._driver = driver
        self._tracked = tracked
        self._batches = batches
        self._bus = bus
        self._source_digests: dict[str, str] = {}
        self._dataset_fingerprint = DatasetFingerprint()

    def record_code_and_data(self) -> None:
        """Save the script's sources, stop recording its imports, and fingerprint the dataset."""
        context = self._driver.context
        if context.sources:
            self._source_digests = script_snapshot.save_loaded(Path(context.sources))
        recorder.finish()

        if self._bus is not None and context.verify_weights:
            seconds = dataset_fingerprint.CPU_BUDGET
            if context.attempt:
                seconds = dataset_fingerprint.RESTART_CPU_BUDGET
            with preserve_buffers_and_rng(self._tracked):
                self._dataset_fingerprint = self._batches.fingerprint(seconds)

    def send(self, last_step: int, address: str) -> None:
        """Register this worker with its last completed step and the address for its peers."""
        context = self._driver.context
        schedule = self._batches.schedule
        parameters = [parameter for _, parameter in self._tracked.parameters()]
        terms = RunConfiguration(
            **configuration_fields(schedule),
            sampler_order_digest=self._batches.first_order_digest or 0,
            accumulate=self._accumulate,
            block_size=self._driver.state.config.block_size,
            gradient_dtype=context.gradient_dtype,
            parameters=self._tracked.signature(),
            numerics=numeric_contract(parameters),
            deterministic_kernels=has_deterministic_kernels(parameters),
            verify=context.verify_weights,
            transport=context.transport,
            dataset_fingerprint=self._dataset_fingerprint,
            source_digests=self._source_digests,
        )
        self.terms = terms

        client_id = 0 if self._bus is None else self._bus.client_id
        self._driver.sink.post(
            WorkerRegistered(
                worker=context.worker,
                incarnation=self._driver.state.incarnation,
                node=context.node,
                run=context.run,
                pid=os.getpid(),
                address=address,
                terms=terms,
                state_step=last_step,
                client_id=client_id,
            )
        )
