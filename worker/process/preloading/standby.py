"""The standby process, which repeats the recorded imports and waits to become a worker.

Any error ends the process, so the context managers in this module undo their changes only on
success.
"""

from __future__ import annotations

import dataclasses
import importlib
import os
import select
import signal
import socket
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from reknit._utils.errors import describe_error
from reknit.worker.process import cpu_priority

from . import channel, collector
from .record import Import

_OOM_SCORE = Path("/proc/self/oom_score_adj")
_MAX_OOM_SCORE = "1000"
_MAX_ERROR_CHARACTERS = 500
_POLL_SECONDS = 0.05


@dataclasses.dataclass(frozen=True, slots=True)
class StandbyPlan:
    """The imports of a standby, and the variables of the rank that it is expected to become."""

    imports: tuple[Import, ...]
    environment: Mapping[str, str]
    cpus: tuple[int, ...] = ()  # The CPUs of `--numa-binding`.


def stand_by(
    plan: StandbyPlan,
    agent: socket.socket,
    *,
    argv: Sequence[str],
    script_directory: str,
    until: socket.socket,
) -> tuple[channel.Activate, bool]:
    """Repeat the imports, and wait for the activation.

    The process exits if an import fails or the agent has gone.

    Args:
        plan: What to import.
        agent: The channel to the agent.
        argv: The script's ``sys.argv``, which some packages read.
        script_directory: The entry that the script will have at the front of ``sys.path``.
        until: A message on this socket ends the imports early, because the script must start.

    Returns:
        The agent's message, and whether the imports may have read the variables of ``plan``.
        If so, a module may have cached values that differ from those of the actual rank.
    """
    if plan.cpus:
        os.sched_setaffinity(0, plan.cpus)
    os.environ.update(plan.environment)
    sys.argv = list(argv)

    packages = _packages()
    with _first_to_be_killed():
        with _low_priority_until_message(agent), _discarding_output():
            for entry in plan.imports:
                if _has_message(until, 0):
                    break
                _repeat(entry, script_directory, agent)
        channel.send(agent, channel.Ready())
        activation = channel.receive(agent)
    if not isinstance(activation, channel.Activate):
        os._exit(1)

    has_new_packages = _packages() != packages
    has_custom_settings = any(entry.has_custom_settings for entry in plan.imports)
    may_have_read_plan = has_new_packages or has_custom_settings
    return activation, may_have_read_plan


def _repeat(entry: Import, script_directory: str, agent: socket.socket) -> None:
    """Import a module with the environment and ``sys.path`` that the script had at that import.

    The script's changes are undone afterward, because the script will make them again. Changes that
    the module makes are kept, because the module will not run again.
    """
    replaced = {name: os.environb.get(name) for name in entry.environment}
    original_path = list(sys.path)
    if entry.path:
        path = [os.fsdecode(directory) for directory in entry.path]
    else:
        path = [script_directory, *sys.path]

    _update_environment(entry.environment)
    sys.path[:] = path
    try:
        with collector.paused_for(entry.module):
            importlib.import_module(entry.module)
    except KeyboardInterrupt:  # A scheduler has sent SIGINT to all processes.
        os._exit(1)
    except BaseException as error:  # noqa: BLE001 - The process is in an unknown state, whatever was raised.
        if isinstance(error, SystemExit) and error.code == 128 + signal.SIGTERM:
            os._exit(1)  # The standby was stopped, which is no fault of the module.
        summary = describe_error(error)
        channel.send(agent, channel.ImportFailed(entry.module, summary[:_MAX_ERROR_CHARACTERS]))
        os._exit(1)
    _update_environment(replaced)
    _restore_path(original_path, temporary=path)


def _restore_path(original: list[str], *, temporary: list[str]) -> None:
    """Restore ``sys.path``, but keep the entries that an import has prepended or appended."""
    positions = [index for index, entry in enumerate(sys.path) if entry in temporary]
    start = min(positions, default=0)
    prepended = sys.path[:start]
    appended = [entry for entry in sys.path[start:] if entry not in temporary]
    sys.path[:] = prepended + original + appended


def _update_environment(values: Mapping[bytes, bytes | None]) -> None:
    for name, value in values.items():
        if value is None:
            os.environb.pop(name, None)
        else:
            os.environb[name] = value


def _packages() -> set[str]:
    return {name.partition(".")[0] for name in list(sys.modules)} - sys.stdlib_module_names


def _has_message(connection: socket.socket, seconds: float) -> bool:
    poller = select.poll()
    poller.register(connection, select.POLLIN)
    return bool(poller.poll(seconds * 1000))


@contextmanager
def _first_to_be_killed() -> Iterator[None]:
    """Make the kernel prefer this process to a training rank when memory runs out."""
    original = None
    with suppress(OSError):
        original = _OOM_SCORE.read_text()
        _OOM_SCORE.write_text(_MAX_OOM_SCORE)
    yield
    if original is not None:
        with suppress(OSError):
            _OOM_SCORE.write_text(original)


@contextmanager
def _low_priority_until_message(agent: socket.socket) -> Iterator[None]:
    """Run at low CPU priority until the block ends or the agent sends a message.

    A thread waits for the message, because the activation can arrive during a long import.
    """
    done = threading.Event()

    def watch() -> None:
        while not done.is_set() and not _has_message(agent, _POLL_SECONDS):
            pass
        cpu_priority.restore()

    cpu_priority.lower(cpu_priority.WHILE_LOADING, seconds=None)
    thread = threading.Thread(target=watch, daemon=True)
    thread.start()
    yield
    done.set()
    thread.join()


@contextmanager
def _discarding_output() -> Iterator[None]:
    """Discard stdout and stderr.

    The output of the first attempt shows what the packages print on import.
    """
    kept = {number: os.dup(number) for number in (1, 2)}
    with Path(os.devnull).open("wb") as devnull:
        for number in kept:
            os.dup2(devnull.fileno(), number)
    yield
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    for number, copy in kept.items():
        os.dup2(copy, number)
        os.close(copy)
