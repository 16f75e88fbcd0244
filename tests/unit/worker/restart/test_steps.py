"""Tests the step counts and durations of a host that runs ahead of its device."""

from __future__ import annotations

import types

import pytest
import torch
import torch.distributed as dist

from reknit._compat import torch_internals
from reknit.worker.process.collectives import invalidates_results
from reknit.worker.process.metrics import recorder
from reknit.worker.restart.steps import Steps


class Device:
    """A stream that advances only when the test or a wait lets it, and the backend that uses it."""

    def __init__(self) -> None:
        self.launched = 0
        self.finished = 0
        self.error_during_wait = "SUCCESS"
        self._error = "SUCCESS"
        self.completed: list[int] = []
        self.durations: list[float] = []
        self.is_idle = False  # Whether the stream seems idle, although its new event is pending.
        self.steps = Steps(self.completed.append, self.durations.append, has_peers=False)
        self.steps.use(torch.device("meta"))

    def query(self) -> bool:
        return self.is_idle or self.finished == self.launched

    def synchronize(self) -> None:
        self._error = self.error_during_wait
        self.finished = self.launched

    def record_event(self, _event: object) -> object:
        step = self.launched

        def synchronize() -> None:
            self._error = self.error_during_wait
            self.finished = step

        def elapsed_time(end: types.SimpleNamespace) -> float:
            assert end.query(), "CUDA knows the time only of a completed event"
            return 250.0

        return types.SimpleNamespace(
            query=lambda: self.finished >= step, synchronize=synchronize, elapsed_time=elapsed_time
        )

    def get_error(self) -> object:
        return types.SimpleNamespace(name=self._error)

    def launch(self, steps: int) -> None:
        for _ in range(steps):
            self.launched += 1
            self.steps.advance()


@pytest.fixture
def device(monkeypatch: pytest.MonkeyPatch) -> Device:
    device = Device()
    monkeypatch.setattr(recorder, "step", recorder.step)
    monkeypatch.setattr("reknit.worker.restart.steps.has_timed_events", bool)
    monkeypatch.setattr(torch.accelerator, "current_stream", lambda _: device)
    monkeypatch.setattr(torch_internals, "accelerator_backends", lambda: [("0", device)])
    return device


def test_steps_are_counted_when_the_device_has_finished_them(device: Device) -> None:
    device.launch(4)
    assert not device.completed
    device.finished = 2
    device.launch(1)
    assert device.completed == [1, 2]
    device.steps.wait(remaining=1)
    assert device.completed == [1, 2, 3, 4]
    assert device.finished == 4


def test_step_on_an_idle_stream_is_timed_once_its_event_has_completed(device: Device) -> None:
    device.is_idle = True
    device.launch(2)
    assert (device.completed, device.durations) == ([1, 2], [])
    device.steps.wait_for_device()
    assert device.durations == [0.25]


def test_steps_that_an_abort_has_released_are_not_counted(device: Device) -> None:
    device.launch(2)
    device.error_during_wait = "TIMEOUT"
    with pytest.raises(dist.DistBackendError):
        device.steps.wait()
    assert not device.completed


@pytest.mark.parametrize("error", ["TIMEOUT", "REMOTE_ERROR", "COMM_ERROR"])
def test_timeout_is_harmless_only_if_the_watchdog_never_aborts(error: str) -> None:
    assert invalidates_results(error, watchdog_only_logs=False)
    assert invalidates_results(error, watchdog_only_logs=True) == (error == "COMM_ERROR")


def test_step_time_ignores_steps_that_were_only_launched(device: Device) -> None:
    def measure(now: float, *, launch: int, incomplete: int) -> float:
        device.launch(launch)
        device.steps.wait(remaining=incomplete)
        seconds = device.steps.seconds_per_step(now)
        device.steps.restart_timer(now)
        return seconds

    assert measure(2.0, launch=1, incomplete=0) == 2.0
    assert measure(2.01, launch=1, incomplete=1) == 2.0
    assert measure(5.0, launch=1, incomplete=1) == 3.0
    assert measure(5.01, launch=0, incomplete=0) == 3.0  # Step 3 started before this measurement.


def test_failure_after_the_last_step_is_found_on_the_current_stream(device: Device) -> None:
    device.error_during_wait = "TIMEOUT"
    with pytest.raises(dist.DistBackendError):
        device.steps.wait_for_device()


def test_allocator_needs_no_statistics(device: Device, monkeypatch: pytest.MonkeyPatch) -> None:
    def memory_reserved(_index: int) -> int:
        raise RuntimeError("CUDAPluggableAllocator does not yet support getDeviceStats")

    monkeypatch.setattr(torch.cuda, "memory_reserved", memory_reserved)
    device.steps.use(torch.device("cuda", 1))
    assert device.steps.device == torch.device("cuda", 1)
