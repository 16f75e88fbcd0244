"""Makes the guards of Accelerate and ``TrainingArguments`` hold on one worker of a ring.

See "A Trainer in ring mode" in docs/design/integrations.md. This module is imported during the
import of Accelerate, so it must import no framework.
"""

from __future__ import annotations

import collections
import functools
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch.distributed as dist
import wrapt

from reknit._utils.assignment import assigned
from reknit._utils.errors import ReknitError
from reknit.config.child_process_env import worker_context
from reknit.worker.process import current_session, input_record
from reknit.worker.trainer.roles.process_index import Index, Role, Size, is_library
from reknit.worker.trainer.roles.setup_role import SetupRole

# A single process runs the function of each of these decorators, for any index.
_DECORATORS = ("on_main_process", "on_last_process", "on_process")
_LOCAL_DECORATORS = ("on_local_main_process", "on_local_process")

_barriers = collections.Counter[str]()  # How many barriers of each kind the setup has reached.
_output_dirs: list[Path] = []  # That of the Trainer, once this worker is the ring's main process.


@functools.cache
def _setup() -> SetupRole:
    role = SetupRole()
    if role.is_main and input_record.current:
        input_record.current.keep_recorded_output()
    return role


@functools.cache
def _role() -> Role:
    current_session.history.review_error = _review_error
    return Role(_setup().is_main, _setup().is_local_main)


# --------------------------------------------------------------------------------------- The setup


def adapt_state(state_class: Any) -> None:
    """Adapt Accelerate's ``PartialState``, from which all other guards derive."""
    wrapt.wrap_function_wrapper(state_class, "__init__", _init_state)
    for name in (*_DECORATORS, *_LOCAL_DECORATORS):
        setattr(state_class, name, _decorator(local=name in _LOCAL_DECORATORS))
    state_class.main_process_first = lambda _: _main_first(local=False)
    state_class.local_main_process_first = lambda _: _main_first(local=True)
    wrapt.wrap_function_wrapper(state_class, "wait_for_everyone", _wait_for_everyone)
    wrapt.wrap_function_wrapper(dist, "barrier", _barrier)


class _SingleProcess(wrapt.ObjectProxy):  # type: ignore[type-arg]
    process_index = 0


def adapt_accelerator(accelerator_class: Any) -> None:
    """Keep a stream's loader from waiting for a broadcast of the main process."""

    def prepare(original: Callable[..., Any], _accelerator: Any, args: Any, kwargs: Any) -> Any:
        loader = original(*args, **kwargs)
        if hasattr(loader, "state"):  # Only a loader that dispatches its batches has one.
            loader.state = _SingleProcess(loader.state)
        return loader

    wrapt.wrap_function_wrapper(accelerator_class, "prepare_data_loader", prepare)


def adapt_arguments(arguments_class: Any) -> None:
    """Adapt the guards of ``TrainingArguments`` that do not use ``PartialState``."""

    def post_init(original: Callable[..., None], arguments: Any, args: Any, kwargs: Any) -> None:
        original(*args, **kwargs)
        if not _role().is_local_main:
            arguments.local_rank = Index(arguments.local_rank, _role(), is_local=True)

    def main_process_first(_: object, local: bool = True, desc: str = "work") -> Any:  # noqa: ARG001
        return _main_first(local=local)

    wrapt.wrap_function_wrapper(arguments_class, "__post_init__", post_init)
    arguments_class.main_process_first = main_process_first


def call_as_main(original: Callable[..., Any], _: object, args: Any, kwargs: Any) -> Any:
    """Wrap code in which the main process writes a file that may be private to each process."""
    # Outside the setup, its barriers neither wait nor count.
    with assigned(_role(), "is_main", True), assigned(_role(), "is_in_setup", False):
        return original(*args, **kwargs)


def _init_state(original: Callable[..., None], state: Any, args: Any, kwargs: Any) -> None:
    original(*args, **kwargs)
    _describe_role(state)


def _describe_role(state: Any) -> None:
    if not _role().is_main and not isinstance(state.process_index, Index):
        state.process_index = Index(0, _role(), is_local=False)
        state.local_process_index = Index(0, _role(), is_local=True)
        state.num_processes = Size(state.num_processes)


def _decorator(*, local: bool) -> Callable[..., Any]:
    """Replace a decorator that decides only once, and that ignores the role of a single process."""

    def decorate(state: Any, function: Any = None, *_: object, **__: object) -> Any:
        if function is None:
            return functools.partial(decorate, state)

        @functools.wraps(function)
        def guarded(*args: Any, **kwargs: Any) -> Any:
            holds = _role().is_local_main if local else _role().is_main
            if holds:
                return function(*args, **kwargs)
            if not is_library(getattr(function, "__module__", None) or ""):
                _role().note_difference(getattr(function, "__name__", "a guarded function"))
            return None

        return guarded

    return decorate


@contextmanager
def _main_first(*, local: bool) -> Iterator[None]:
    if not _role().is_in_setup:
        yield
        return
    barrier = _next_barrier("local_main_process_first" if local else "main_process_first")
    _setup().wait(barrier, local=local)
    yield
    _setup().open(barrier)


def _wait_for_everyone(original: Callable[..., None], _: object, args: Any, kwargs: Any) -> None:
    """Wait only for the main processes. These need no peer, because the world size is 1."""
    original(*args, **kwargs)
    if _role().is_in_setup:
        barrier = _next_barrier("wait_for_everyone")
        _wait_for_main_processes(barrier)
        _setup().open(barrier)


def _barrier(original: Callable[..., Any], _: object, args: Any, kwargs: Any) -> Any:
    """Support ``if local_rank not in (-1, 0): barrier()``, which no main process ever joins."""
    if dist.is_initialized() or _role().is_local_main:
        return original(*args, **kwargs)
    if _role().is_in_setup:
        _wait_for_main_processes()
    return None


def _next_barrier(kind: str) -> str:
    _barriers[kind] += 1
    return f"{kind}/{_barriers[kind]}"


def _wait_for_main_processes(barrier: str = "") -> None:
    _setup().wait(barrier, local=False)
    _setup().wait(barrier, local=True)


# ------------------------------------------------------------------------------------ The training


def end_setup() -> None:
    """Make guards return plain values again, which the Trainer stores in its state."""
    _role().is_in_setup = False


def wait_for_turn() -> bool:
    """Wait until this worker may register, and return whether it must be the main process.

    A ring that started without the main process of the setup would choose another one.
    """
    _wait_for_main_processes()
    return _setup().is_main


def set_main_process(trainer: Any, *, is_main: bool) -> None:
    """Set what the Trainer, its arguments and Accelerate report about this process."""
    role = _role()
    role.is_main = role.is_local_main = is_main
    for state in (trainer.args.distributed_state, trainer.accelerator.state):
        _describe_role(state)
    trainer.state.is_world_process_zero = trainer.state.is_local_process_zero = is_main
    if not is_main or _output_dirs:
        return
    _output_dirs.append(output_dir := Path(trainer.args.output_dir).resolve())
    # The Trainer's constructor creates the directory and the repository only on the main process.
    output_dir.mkdir(parents=True, exist_ok=True)
    if _setup().is_main:
        input_record.kept_output(output_dir, worker_context()).restore()
    if trainer.args.push_to_hub and (not _setup().is_main or _has_other_repository(trainer)):
        trainer.init_hf_repo()


def _has_other_repository(trainer: Any) -> bool:
    """Return whether the repository is named after an ``output_dir`` that the run has replaced."""
    if trainer.args.hub_model_id is not None or trainer.hub_model_id is None:
        return False
    return Path(trainer.hub_model_id).name != Path(trainer.args.output_dir).absolute().name


def require_main_setup(trainer: Any) -> None:
    """Restart a successor after the training, if its setup has differed from a main process's.

    The script may have stored a guard in a variable, and would then skip its final save.

    Raises:
        Left: To restart. The next worker that starts runs the setup as the main process.
    """
    if location := _role().differed_at:
        input_record.keep_output(trainer.args.output_dir, worker_context())
        raise _setup().restart(f"on which the code after train() may depend (see {location})")


def _review_error(error: Exception) -> SystemExit | None:
    role = _role()
    if role.is_main:
        if _setup().is_main or isinstance(error, ReknitError):
            return None
        input_record.keep_output(_output_dirs[0], worker_context())
        traceback.print_exception(error)  # The script may lack a tracker or a file.
        return _setup().restart("which may have caused this error")
    if role.compared_at:
        error.add_note(
            f"hint: {role.compared_at} compares process_index or local_rank, which selects only "
            "the main process in ring mode; if that decides about the data, the model or the loss, "
            + current_session.restart_mode_hint()
        )
        role.compared_at = ""  # The same error also ends the script.
    return None
