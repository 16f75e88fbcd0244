from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import sys
from collections.abc import Generator, Iterator
from functools import partial
from pathlib import Path

import pytest
from hypothesis import settings

from harness import sweeper
from harness.sandbox import RING_MODULES, Sandbox

# Results should depend neither on the load of the machine nor on random draws. To search for new
# counterexamples, pass
# --hypothesis-profile=default.
settings.register_profile("reproducible", deadline=None, derandomize=True)
settings.register_profile("quick", settings.get_profile("reproducible"), max_examples=20)
settings.load_profile("reproducible")

# The tests run more threads than there are CPUs, so a spinning thread delays the one it waits for.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")

# A shell makes its background jobs ignore SIGINT, and the commands under test would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# With the default threshold, full collections keep traversing the objects of large packages.
gc.set_threshold(10_000)

# A forked data loader must not collect the garbage of earlier tests. Destructors that join threads,
# such as that of a process group, hang or crash in the child. Other handlers run there before
# `gc.freeze`, so a threshold of 0 suspends the collector during the fork.
_resume_collector = partial(gc.set_threshold, *gc.get_threshold())
os.register_at_fork(before=partial(gc.set_threshold, 0), after_in_child=gc.freeze)
os.register_at_fork(after_in_parent=_resume_collector, after_in_child=_resume_collector)

# All tests of a process share one forkserver, and any of them may start it. Without these modules,
# each worker would import them again. The first optimizer imports torch._dynamo.
multiprocessing.set_forkserver_preload(["torch", "torch._dynamo", *RING_MODULES])


@pytest.fixture
def sandbox(tmp_path: Path) -> Iterator[Sandbox]:
    """Provide a temporary state directory, and kill all processes that the test leaves running."""
    with Sandbox(tmp_path) as created:
        yield created


@pytest.fixture(
    params=[pytest.param(False, id="sample"), pytest.param(True, id="all", marks=pytest.mark.slow)]
)
def exhaustive(request: pytest.FixtureRequest) -> bool:
    """Run a test twice: with a sample of its cases, and as a slow test with all of them."""
    return bool(request.param)


@pytest.fixture
def single_rank_group() -> Iterator[None]:
    """Initialize a default gloo process group that outlives the test's DDP models.

    If DDP's reducer holds the last reference to the group, it joins gloo's threads without
    releasing the GIL. That deadlocks if one of those threads still needs the GIL.
    """
    import torch.distributed as dist

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    gc.collect()
    dist.destroy_process_group()


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("markexpr") == "not slow" and not config.getoption("--hypothesis-profile"):
        settings.load_profile("quick")
    if not hasattr(config, "workerinput"):  # The workers of pytest-xdist inherit the mark.
        config.add_cleanup(sweeper.start().communicate)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="fail a test instead of skipping it")
    parser.addoption("--report", type=Path, help="append each result to this file at once")
    parser.addoption("--workers-per-cpu", type=int, default=1, help="the factor for `-n auto`")


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("emulated") and "cuda_emulator" not in sys.modules:
        pytest.skip("needs the CUDA emulator; run `make test-cuda`")
    for mark in item.iter_markers("gpu"):
        _require_gpus(*mark.args, **mark.kwargs)


def _require_gpus(count: int = 2, *, shared: bool = True) -> None:
    import torch

    found = torch.cuda.device_count()
    if found == 1 and shared:
        # See harness/script_modules/shared_gpu.py. NCCL's sockets must stay on this machine.
        os.environ.update(SHARED_GPU="1", NCCL_SOCKET_IFNAME="lo", NCCL_IB_DISABLE="1")
    elif found < count:
        pytest.skip(f"needs {count} GPUs, found {found}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """With ``--no-skips``, report a skipped test as failed, so that a missing program does not look
    like a success.
    """
    report = yield
    # Only skips have a tuple.
    if isinstance(report.longrepr, tuple) and item.config.getoption("--no-skips"):
        _file, _line, reason = report.longrepr
        report.outcome, report.longrepr = "failed", reason
    if (path := item.config.getoption("--report")) and (report.when == "call" or not report.passed):
        result = f"{report.outcome} in {report.duration:.0f} s: {report.nodeid}"
        with path.open("a") as file:
            file.write(f"{result}\n{report.capstdout}{report.longreprtext}".rstrip() + "\n")
    return report


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Use more processes than there are CPUs, because many tests wait for the timers of a job."""
    workers_per_cpu: int = config.getoption("--workers-per-cpu")
    return workers_per_cpu * len(os.sched_getaffinity(0)) + 1


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from the millions of objects that importing the tests
    creates.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()
