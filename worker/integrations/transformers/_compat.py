"""Private APIs of transformers and TRL that reknit uses."""

# ruff: noqa: SLF001

from __future__ import annotations

import functools
import importlib
import inspect
import operator
import pkgutil
from collections.abc import Callable
from contextlib import AbstractContextManager
from types import SimpleNamespace
from typing import Any

import accelerate
import transformers
import wrapt
from packaging.version import Version

from reknit._utils.assignment import assigned
from reknit._utils.errors import UsageError
from reknit.worker.integrations.trainers import existing_attributes, wrap, wrapped


class Arguments(SimpleNamespace):
    """All arguments of a call of ``_run_epoch``, or of ``_finalize_training``."""

    epoch: int
    train_dataloader: Any
    steps_in_epoch: int  # In batches.
    num_update_steps_per_epoch: int
    start_time: float
    resume_from_checkpoint: str | None
    epochs_trained: int  # The epoch to which the checkpoint and the next field apply.
    steps_trained_in_current_epoch: int  # In batches.


_TRAINER_MODULE = importlib.import_module("transformers.trainer")
# These are the bounds of the extra `transformers`, which a training tool's environment may ignore.
_OLDEST_VERSIONS = ((transformers, "5.5"), (accelerate, "1.11"))
# The functions that reknit calls or wraps, with the parameters that it uses.
_SIGNATURES: dict[str, set[str]] = {
    "transformers:Trainer.train": set(),
    "transformers:Trainer._run_epoch": set(Arguments.__annotations__),
    "transformers:Trainer._finalize_training": {"start_time"},
    "transformers:Trainer._save_checkpoint": set(),
    "transformers:Trainer.set_initial_training_values": {"args", "dataloader"},
    "transformers:Trainer.get_batch_samples": {"epoch_iterator", "num_batches", "device"},
    "transformers:Trainer.training_step": set(),
    "transformers:Trainer.evaluate": set(),
    "transformers:Trainer.evaluation_loop": {"dataloader", "metric_key_prefix"},
    "transformers:Trainer.prediction_step": set(),
    "transformers:Trainer.floating_point_ops": set(),
    "transformers:Trainer._get_num_items_in_batch": set(),
    "transformers:Trainer._track_num_input_tokens": {"inputs"},
    "transformers:Trainer.get_total_train_batch_size": {"args"},
    "transformers:Trainer.get_tp_size": set(),
    "transformers:Trainer.get_cp_size": set(),
    "transformers:Trainer.get_sp_size": set(),
    "transformers:Trainer.is_world_process_zero": set(),
    "transformers.trainer:rotate_checkpoints": {
        "output_dir",
        "save_total_limit",
        "best_model_checkpoint",
    },
    "transformers.trainer_utils:sort_checkpoints": {"output_dir", "use_mtime"},
    "transformers.trainer_utils:get_last_checkpoint": set(),
    "transformers.trainer_utils:has_length": set(),
    "transformers.trainer_callback:CallbackHandler.call_event": {
        "event",
        "args",
        "state",
        "control",
    },
    "transformers.trainer_callback:ExportableState.state": set(),
    "accelerate:Accelerator.backward": set(),
    "accelerate:skip_first_batches": set(),
    "accelerate.utils:send_to_device": set(),
    "accelerate.optimizer:AcceleratedOptimizer.train": set(),
} | {
    f"transformers.trainer_callback:CallbackHandler.on_{event}": set()
    for event in ("train_begin", "epoch_begin", "step_end", "epoch_end", "log", "evaluate", "save")
}
# The attributes that reknit reads or assigns, by their owner's path from a started Trainer. An
# assignment to a renamed attribute would have no effect, and raise no error.
_ATTRIBUTES = {
    "": """model model_wrapped optimizer lr_scheduler train_dataset data_collator hp_search_backend
        is_fsdp_enabled is_deepspeed_enabled preprocess_logits_for_metrics""",
    "args": """gradient_accumulation_steps train_batch_size max_steps num_train_epochs seed device
        output_dir should_save process_index world_size eval_on_start eval_strategy save_strategy
        load_best_model_at_end logging_nan_inf_filter optim auto_find_batch_size ignore_data_skip
        dataloader_persistent_workers include_for_metrics""",
    "state": """global_step max_steps num_train_epochs train_batch_size log_history trial_params
        logging_steps eval_steps save_steps best_global_step best_model_checkpoint
        is_world_process_zero is_local_process_zero num_input_tokens_seen""",
    "control": "should_training_stop",
    "callback_handler": "callbacks train_dataloader eval_dataloader",
    "accelerator": "scaler sync_gradients split_batches use_stateful_dataloader",
    "accelerator.state": "process_index local_process_index",
}
# The same for some classes of TRL and of trackers. One name of each tuple must exist.
_TRL_METRICS = ("_metrics", "_stored_metrics")
# An older TRL has the second name. It writes no file, so `wrap_precomputation` is not needed.
_TRL_PRECOMPUTATION = ("_precompute_ref_logps", "_precomputed_train_ref_log_probs")
_CLASS_ATTRIBUTES: dict[str, list[tuple[str, ...]]] = {
    "SFTTrainer": [("_metrics",), ("_total_train_tokens",)],
    "GRPOTrainer": [("_metrics",)],
    "RLOOTrainer": [("_metrics",)],
    "RewardTrainer": [("_metrics",)],
    "DPOTrainer": [_TRL_METRICS, _TRL_PRECOMPUTATION],
    "KTOTrainer": [_TRL_METRICS, _TRL_PRECOMPUTATION],
    "MLflowCallback": [("_initialized",)],
    "WandbCallback": [("_initialized",)],
}
_SUMS = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged", "current_flos")
_RECENT_SUMS = ("_initial_global_step", "_initial_num_input_tokens_seen")  # Not in old versions.
# The Trainer assigns these while it trains. Other items save them, or they describe the process.
_OWN_ATTRIBUTES = (
    "_attn_mask_causal_checked",
    "_created_lr_scheduler",
    "_eval_dataloaders",
    "_mixed_mesh_grads",
    "_signature_columns",
    "_train_batch_size",
    "_trial",
    "accelerator",
    "callback_handler",
    "control",
    "current_gradient_accumulation_steps",
    "deepspeed",
    "gather_function",
    "is_in_train",
    "lr_scheduler",
    "model_preparation_time",
    "model_wrapped",
    "neftune_hook_handle",
    "objective",
    "optimizer",
    "prediction_step",
    "preprocess_logits_for_metrics",
    "push_in_progress",
    "training_step",
)
_CACHES = (
    # The position tables of transformers, and those in the code of published models.
    "cached_rotary_positional_embedding",
    "cached_sequence_length",
    "embed_positions.pe",
    *(
        f"{prefix}{table}_cached"
        for prefix in ("", "_")
        for table in ("cos", "sin", "cos_k", "sin_k", "seq_len", "max_seq_len", "ntk_alpha")
    ),
    # The leftovers of a forward pass in transformers and sentence-transformers.
    "_checked_teacher_scale",
    "input_dtype",
    "rg_lru.recurrent_states",
    "rope_deltas",
    "temporal_block.conv1d_state",
    "warnings_issued",
    # What `train()` and a first request for hidden states set up in each process.
    "_kernels_mode",
    "_output_capturing_hooks_installed",
    # TRL disables gradient checkpointing for a reference pass, and enables it again.
    "_gradient_checkpointing_func",
    "_require_grads_hook",
    "_require_grads_hooks",
)
# What the micro-batches of well-known libraries change. These are the patterns of `--merge`.
MERGE_RULES = {
    **{f"*.{name}": "cache" for name in _CACHES},
    "*.config.problem_type": "constant",
    # TRL. `correct_token_metric` completes the rule of its total number of tokens.
    **{f"trainer.{name}": "append" for name in _TRL_METRICS},
    "trainer._metrics.*.num_tokens": "last_change",
    "trainer._total_train_tokens": "sum",
    # sentence-transformers
    "trainer.accum_loss_components": "sum",
}
_TRL_BUFFER_POSITIONS = ("_step", "_buffer_step")
_TRL_ONLINE_TRAINERS = {"GRPOTrainer", "OnlineDPOTrainer", "RLOOTrainer"}


def correct_token_metric(trainer: Any) -> None:
    """Give TRL's latest number of tokens the merged total, instead of that of the last slot."""
    total = getattr(trainer, "_total_train_tokens", None)
    metrics = getattr(trainer, "_metrics", {}).get("train", {}) if total else {}
    if "num_tokens" in metrics:
        metrics["num_tokens"] = [total]


def probe(trainer: Any) -> None:
    """Raise ``UsageError`` unless reknit supports this transformers, Accelerate and TRL."""
    for package, oldest in _OLDEST_VERSIONS:
        if Version(package.__version__).release < Version(oldest).release:
            raise UsageError(
                f"reknit needs {package.__name__} {oldest} or later to attach a Trainer, but "
                f"{package.__version__} is installed",
                hint=f"run `pip install '{package.__name__}>={oldest}'`; if you use a training "
                "tool, add its package to that command, so that pip respects its limits",
            )

    for name, parameters in _SIGNATURES.items():
        try:
            found = inspect.signature(pkgutil.resolve_name(name)).parameters.keys()
        except (ImportError, AttributeError):
            found = None
        if found is None or not parameters <= found:
            raise _unsupported(f"{name.replace(':', '.')} is missing or has other parameters")
    # Older releases call the function. reknit skips the consumed batches in place of the method.
    can_skip = hasattr(transformers.Trainer, "get_resumed_dataloader")
    if not can_skip and not hasattr(_TRAINER_MODULE, "skip_first_batches"):
        raise _unsupported("Trainer.get_resumed_dataloader is missing")

    is_buffering = _trl_classes(trainer) & {"GRPOTrainer", "RLOOTrainer"}
    if is_buffering and generation_buffers(trainer).keys().isdisjoint(_TRL_BUFFER_POSITIONS):
        raise _changed_library(
            "TRL",
            f"the {type(trainer).__name__} lacks the attributes _buffered_* or its position in "
            "them, so a resume would lose generated completions",
        )


def probe_attributes(trainer: Any) -> None:
    """Raise ``UsageError`` unless a started ``Trainer`` has the attributes that reknit uses."""
    missing = [name for name in _SUMS if not hasattr(trainer, name)]
    for owner, names in _ATTRIBUTES.items():
        paths = (f"{owner}.{name}".lstrip(".") for name in names.split())
        missing += [path for path in paths if not _has_path(trainer, path)]
    if missing:
        raise _unsupported(f"the {type(trainer).__name__} has no {', '.join(missing)}")

    for instance in (trainer, *trainer.callback_handler.callbacks):
        # A subclass with its own constructor need not call that of the library.
        library = str(getattr(type(instance).__init__, "__module__", "")).partition(".")[0]
        if library not in ("trl", "transformers"):
            continue
        for kind in sorted(_class_names(instance, library) & _CLASS_ATTRIBUTES.keys()):
            for choices in _CLASS_ATTRIBUTES[kind]:
                if not existing_attributes(instance, *choices):
                    raise _changed_library(library, f"the {kind} has no {choices[0]}")


def _changed_library(library: str, reason: str) -> UsageError:
    return UsageError(
        f"reknit.transformers does not support this version of {library}: {reason}",
        hint=f"upgrade reknit, or install an earlier version of {library}",
    )


def _has_path(owner: Any, path: str) -> bool:
    try:
        operator.attrgetter(path)(owner)
    except AttributeError:
        return False
    return True


def set_step_length(trainer: Any, micro_batches: int) -> None:
    """Set the number by which the Trainer divides each loss. It exists only inside a step."""
    if not hasattr(trainer, "current_gradient_accumulation_steps"):
        raise _unsupported("the Trainer has no current_gradient_accumulation_steps")
    trainer.current_gradient_accumulation_steps = micro_batches


def _unsupported(reason: str) -> UsageError:
    return UsageError(
        f"reknit.transformers does not support transformers {transformers.__version__} with "
        f"accelerate {accelerate.__version__}: {reason}",
        hint=(
            "upgrade reknit, or install a version that it supports with `pip install "
            "'reknit[transformers]'`"
        ),
    )


def wrap_loop(trainer: Any, run_epoch: Callable[..., Any], finalize: Callable[..., Any]) -> None:
    """Wrap each epoch and the end. A wrapper receives the original method and its `Arguments`."""
    for method, wrapper in (("_run_epoch", run_epoch), ("_finalize_training", finalize)):
        wrap(trainer, method, functools.partial(_call_by_name, method, wrapper))


def _call_by_name(
    method: str, wrapper: Callable[..., Any], original: Any, /, *args: Any, **kwargs: Any
) -> Any:
    # The names are those of the base class, because an override may take `*args, **kwargs`.
    _self, *names = inspect.signature(getattr(transformers.Trainer, method)).parameters
    kwargs.update(zip(names, args, strict=False))
    return wrapper(original, Arguments(**kwargs))


def wrap_save(trainer: Any, wrapper: Callable[..., None]) -> None:
    """Wrap the method that writes a Trainer's checkpoint."""
    wrap(trainer, "_save_checkpoint", wrapper)


def wrap_token_count(trainer: Any, wrapper: Callable[..., None]) -> None:
    """Wrap the method that adds a micro-batch to ``num_input_tokens_seen``."""
    wrap(trainer, "_track_num_input_tokens", wrapper)


def count_input_tokens(trainer: Any, inputs: Any) -> int:
    """Return what a micro-batch will add to ``num_input_tokens_seen``."""
    with assigned(trainer.state, "num_input_tokens_seen", 0):
        trainer._track_num_input_tokens(inputs)
        count: int = trainer.state.num_input_tokens_seen
    return count


def has_standard_counting(trainer: Any) -> bool:
    """Return whether ``num_items_in_batch`` is known to be a sum over unchanged micro-batches."""
    methods = (getattr(trainer, each) for each in ("get_batch_samples", "_get_num_items_in_batch"))
    # Unlike `__module__`, this also reveals a replacement that uses `functools.wraps`.
    return all(getattr(each, "__globals__", None) is vars(_TRAINER_MODULE) for each in methods)


def counted_elements(trainer: Any, inputs: Any) -> int:
    """Return the size to which the wrapped ``floating_point_ops`` is proportional, or else 0."""
    original = getattr(trainer.floating_point_ops, "__wrapped__", None)
    if getattr(original, "__globals__", None) is not vars(_TRAINER_MODULE):
        return 0
    name = getattr(trainer.model, "main_input_name", "input_ids")
    is_counted = name in inputs and hasattr(trainer.model, "num_parameters")
    return int(inputs[name].numel()) if is_counted else 0


def wrapped_evaluation_loop(
    trainer: Any, wrapper: Callable[..., Any]
) -> AbstractContextManager[None]:
    """Call ``wrapper(original, loader, prefix)`` for the base class's loop, but not for others."""
    original = transformers.Trainer.evaluation_loop

    @functools.wraps(original)
    def evaluation_loop(self: Any, *args: Any, **kwargs: Any) -> Any:
        if self is not trainer:
            return original(self, *args, **kwargs)
        call = inspect.signature(original).bind(self, *args, **kwargs)

        def run(loader: Any) -> Any:
            call.arguments["dataloader"] = loader
            return original(*call.args, **call.kwargs)

        return wrapper(run, call.arguments["dataloader"], call.arguments.get("metric_key_prefix"))

    return assigned(transformers.Trainer, "evaluation_loop", evaluation_loop)


def wrap_precomputation(module: Any, wrapper: Callable[..., Any]) -> None:
    """Wrap the method that caches the reference's log probabilities, in a TRL that has one."""
    for name in ("DPOTrainer", "KTOTrainer"):
        if hasattr(kind := getattr(module, name, None), "_precompute_ref_logps"):
            wrapt.wrap_function_wrapper(kind, "_precompute_ref_logps", wrapper)


def metric_places(trainer: Any) -> list[tuple[str, str]]:
    """Return the attributes to which TRL appends the metrics of each batch."""
    return [("trainer", name) for name in _TRL_METRICS] if _trl_classes(trainer) else []


def wrapped_rotation(wrapper: Callable[..., None]) -> AbstractContextManager[None]:
    """Make Trainers delete old checkpoints with ``wrapper(original, ...)`` in this context.

    No method does this, and a changed ``save_total_limit`` would be saved in the checkpoints.
    """
    return wrapped(_TRAINER_MODULE, "rotate_checkpoints", wrapper)


def own_attributes() -> set[str]:
    """Return the attributes of a Trainer that its base class changes during a training."""
    return {*_OWN_ATTRIBUTES, *_SUMS, *_RECENT_SUMS}


def kept_evaluation_loaders(trainer: Any) -> dict[str, Any]:
    """Return the evaluation loaders that a Trainer reuses because of their persistent workers."""
    return dict(getattr(trainer, "_eval_dataloaders", {}))


def running_sums(trainer: Any) -> dict[str, Any]:
    """Return the sums from which the Trainer computes its logs and its final ``train_loss``."""
    sums = existing_attributes(trainer, *_SUMS, *_RECENT_SUMS)
    if _trl_classes(trainer):
        sums |= existing_attributes(trainer, "_total_train_tokens")
        if getattr(trainer, "use_adaptive_entropy", False):
            sums |= existing_attributes(trainer, "entropy_coef", "_last_world_entropy")
        if hasattr(trainer, "_metrics"):
            sums["_metrics"] = {mode: dict(values) for mode, values in trainer._metrics.items()}
    return sums


def set_running_sums(trainer: Any, sums: dict[str, Any]) -> None:
    """Restore the result of :func:`running_sums`."""
    for name, value in sums.items():
        if name == "_tr_loss":
            trainer._tr_loss.copy_(value)
        elif name == "_metrics":
            for mode, values in value.items():
                trainer._metrics[mode].clear()
                trainer._metrics[mode].update(values)
        else:
            setattr(trainer, name, value)


def reset_trackers(trainer: Any) -> None:
    """Let the callbacks of trackers start a run in their next ``on_train_begin``.

    They mark themselves as initialized even outside the main process, where they start nothing.
    """
    for callback in trainer.callback_handler.callbacks:
        is_tracker = _class_names(callback, "transformers.integrations")
        if is_tracker and hasattr(callback, "_initialized"):
            callback._initialized = False


def counts_tokens(trainer: Any) -> bool:
    """Return whether a Trainer counts the tokens in its losses, as those of TRL do."""
    return hasattr(trainer, "_total_train_tokens")


def token_count(trainer: Any) -> int:
    """Return the number of tokens that TRL has counted in the losses so far, or else 0."""
    return int(getattr(trainer, "_total_train_tokens", 0))


def set_token_count(trainer: Any, count: int) -> None:
    """Replace the count of :func:`token_count`, also in TRL's next log."""
    if count != token_count(trainer):
        trainer._total_train_tokens = count
        if _trl_classes(trainer):
            trainer._metrics["train"]["num_tokens"] = [count]


def is_online(trainer: Any) -> bool:
    """Return whether this is a trainer of TRL that generates its own samples."""
    return bool(_trl_classes(trainer) & _TRL_ONLINE_TRAINERS or generation_buffers(trainer))


def generation_buffers(trainer: Any) -> dict[str, Any]:
    """Return the attributes that hold a TRL trainer's completions and its position in them."""
    names = [name for name in vars(trainer) if name.startswith("_buffered_")]
    if names and _trl_classes(trainer):
        return existing_attributes(trainer, *names, *_TRL_BUFFER_POSITIONS)
    return {}


def _trl_classes(trainer: Any) -> set[str]:
    return _class_names(trainer, "trl")


def _class_names(instance: Any, package: str) -> set[str]:
    """Return the names of an object's class and base classes that a package defines."""
    bases = type(instance).__mro__
    return {base.__name__ for base in bases if f"{base.__module__}.".startswith(f"{package}.")}
