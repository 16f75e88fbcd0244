"""Compares the weights and the data that a script has loaded with the record of its run."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Any

import torch
from msgspec.structs import replace

from reknit._utils.errors import CheckpointError, StateError, StoreUnreachable
from reknit.checkpoint.description import Condition
from reknit.config.child_process_env import WorkerContext
from reknit.job.run.inputs import (
    DATA_HINT,
    Changes,
    DataSample,
    Inputs,
    Weight,
    changed_layout,
    changed_names,
    changed_weights,
    describe_weights,
    has_other_data,
    is_data_comparable,
)
from reknit.worker.process import input_record
from reknit.worker.process.input_record import InputRecorder
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.schedulers import Schedulers

from .input_samples import sample_data, sketch_weights
from .settings import LIMIT, read_settings

_CPU_SECONDS = 0.2  # For the samples. A restart within a run loads only the first group.
_WEIGHTS_HINT = (
    "restore the base model; to start at step 0 on the new one, add --resume never; to continue on "
    "the saved one, add `--on-resume-mismatch alert`"
)


class InputCheck:
    """The check of one process, which it creates before the restore of its first training.

    It calls `compare` and `error_before_restore`, restores its state, and then calls `confirm`.
    Only a process with an `InputRecorder` compares weights and stores the record.

    Args:
        limit: The planned number of steps or epochs, if it is known.
        has_peers: Whether this worker joins a ring that is training, and that compares the data.

    Attributes:
        recorded: The record of this run, or else that of the run that it resumes.
        other_ranks: The ranks whose samples differ from that record.
        is_data_unchanged: Whether the samples are known to be those of that record.
    """

    def __init__(
        self,
        context: WorkerContext,
        items: Items,
        report: Callable[[str], None],
        *,
        limit: int | None,
        has_peers: bool = False,
    ) -> None:
        self._has_peers = has_peers
        self._context = context
        self._items = items
        self._report = report
        self._recorder = recorder = input_record.current
        self._own: Inputs | None = None
        self.recorded: Inputs | None = None
        self._is_store_down = False
        self._changed_weights: list[str] = []
        self._has_other_data = False  # Also if only its length or its augmentation differs.
        self.other_ranks: list[int] = []
        self.is_data_unchanged = False
        self.current = Inputs()
        if recorder is None:
            return
        # The first start of a resumed run needs the storage anyway.
        is_patient = context.resume and not context.attempt and not has_peers
        try:
            self._own = recorder.load(context.run, is_patient=is_patient)
            self.recorded = self._own or recorder.load(
                context.resume_run, context.first_run, is_patient=is_patient
            )
        except (CheckpointError, StoreUnreachable, OSError) as error:
            self._is_store_down = True
            report(f"warning: the weights and the data are not compared with the run's: {error}")
        self.current = replace(
            self.current,
            **recorder.read_code(),
            files=recorder.read_files(self._own),
            settings=read_settings(items, {LIMIT: {"steps": limit}}, Schedulers(items, {})),
            weights=sketch_weights(items),
            torch_seed=str(torch.initial_seed()),
        )
        if self.recorded and self.recorded.output_dir and not has_peers:
            # A Trainer looks for its best checkpoint before the restore ends.
            input_record.kept_output(self.recorded.output_dir, context).replace_missing()

    def sample(self, datasets: Sequence[Any]) -> tuple[DataSample, ...]:
        """Return this process's samples of the datasets."""
        is_restart = self._context.attempt and (self._own or not self._recorder)
        seconds = 0.0 if is_restart else _CPU_SECONDS / max(1, len(datasets))
        return tuple(sample_data(dataset, seconds) for dataset in datasets)

    def compare(
        self,
        by_rank: Sequence[Sequence[DataSample]],
        *,
        resumes: bool,
        is_divided: bool = False,
        setup_seed: str = "",
    ) -> None:
        """Set `other_ranks`. With ``is_divided``, all ranks are meant to have one dataset."""
        data, *others = by_rank
        is_shared = all(one.groups for samples in by_rank for one in samples)
        is_shared &= not any(has_other_data(data, other) for other in others)
        self.current = replace(
            self.current,
            data=tuple(data),
            ranks=len(by_rank),
            is_data_shared=is_shared and bool(others),
            setup_seed=setup_seed,
        )
        if self._context.is_probe and self._recorder:
            self._recorder.create(self.current)
            threading.Event().wait()  # The launcher reads the record, and ends this process.
        if not resumes:
            self.recorded = None
        if not (recorded := self.recorded):
            return

        self._changed_weights = changed_weights(recorded.weights, self.current.weights)
        if recorded.is_data_shared or (recorded.ranks == 1 and is_divided):
            compared = by_rank
        elif is_data_comparable(recorded, self.current):
            compared = [data]
        else:
            return
        lengths = {sample.length for sample in recorded.data}
        is_edited = self.current.script != recorded.script or changed_names(
            recorded.modules, self.current.modules
        )
        expected = [one.without_augmentation() if is_edited else one for one in recorded.data]
        is_same = True
        for rank, samples in enumerate(compared):
            self._has_other_data |= has_other_data(recorded.data, samples)
            if has_other_data(expected, samples):
                is_same = False
                # The loops have their own rules for another length.
                if self.follows_early_end or any(one.length in lengths for one in samples):
                    self.other_ranks.append(rank)
        is_sampled = data and recorded.data and all(one.groups for one in (*recorded.data, *data))
        self.is_data_unchanged = bool(is_sampled) and is_same

    @property
    def follows_early_end(self) -> bool:
        """Whether the record is that of an earlier run which has left its loop early."""
        return self._context.follows_early_end and not self._own

    @property
    def accepts_other_data(self) -> bool:
        """Whether the user has allowed the run to continue on other samples."""
        return self._context.allow_dataset_change or self._context.on_resume_mismatch == "alert"

    def error_before_restore(self) -> StateError | None:
        """Return the error for `other_ranks`, unless there are none or the user accepts them."""
        # The restore would fail, but another model must start a new run after a `break`.
        if (
            self.follows_early_end
            and self.recorded
            and (names := changed_layout(self.recorded, self.current))
        ):
            return self._error(describe_weights(names), "")
        if not self.other_ranks:
            return None
        if self.accepts_other_data:
            self._report("warning: the run continues with a different dataset")
            return None
        return self._error("dataset", DATA_HINT)

    def _error(self, what: str, hint: str) -> StateError:
        changes = Changes(other=[what])
        message = f"the script has loaded {changes} than when the run was saved; no state was lost"
        # An interrupted ring continues under its ID, so its own record may be the resumed one.
        if (
            self._recorder
            and not self._has_peers
            and (not self._own or self._context.mode == "ring")
        ):
            self._recorder.mark_different()
        if self.follows_early_end:
            hint = "that run has left its loop early, so reknit starts a new run"
        return StateError(message, hint=hint)

    def conditions(self) -> dict[str, str]:
        """Return the versions of the files and the data, to save with each state."""
        if self._is_store_down or not self._recorder:
            return {}
        recorded = self.recorded or Inputs()
        return {
            Condition.FILES.value: str(self._files_version(recorded)),
            Condition.DATASET.value: str(recorded.data_version + bool(self.other_ranks)),
        }

    def _files_version(self, recorded: Inputs) -> int:
        return recorded.files_version + bool(changed_names(recorded.files, self.current.files))

    def confirm(self) -> StateError | None:
        """Return the error for another base model, or else store the record."""
        recorder, recorded = self._recorder, self.recorded
        if recorder is None or self._is_store_down:
            return None
        if recorded is None:
            if not self._has_peers:
                recorder.create(self.current, replaces=self._own is not None)
            return None

        # A parameter keeps its first values, unless the model or its sharding has changed.
        weights = self.current.weights | {
            name: first
            for name, first in recorded.weights.items()
            if (now := self.current.weights.get(name)) and now.sketch.digest == first.sketch.digest
        }
        if self._changed_weights and (error := self._compare_restored(recorded, weights)):
            return error
        if self._has_peers:
            return None
        if recorded.output_dir:
            input_record.kept_output(recorded.output_dir, self._context).discard()
        self._continue_record(recorder, recorded, weights)
        return None

    def _continue_record(
        self, recorder: InputRecorder, recorded: Inputs, weights: dict[str, Weight]
    ) -> None:
        """Store the previous record with the changes that this run has accepted."""
        current = self.current
        changed: dict[str, Any] = {
            "script": current.script,
            "modules": current.modules,
            "weights": weights,
            "settings": current.settings,
            "files_version": self._files_version(recorded),
            "data_version": recorded.data_version + bool(self.other_ranks),
        }
        if recorded.ranks != current.ranks:
            changed["ranks"] = current.ranks
            changed["is_data_shared"] = current.is_data_shared or recorded.is_data_shared
        if self._has_other_data or not (recorded.data and is_data_comparable(recorded, current)):
            changed |= {"data": current.data, "is_data_shared": current.is_data_shared}
        if self._own:
            if replace(recorded, **changed) != recorded:
                recorder.update(lambda own: replace(own, **changed))
            return

        files = current.files
        if not self._context.explicit_resume:  # The run has created any further files.
            files = {name: files[name] for name in files.keys() & recorded.files}
        recorder.create(replace(recorded, files=files, **changed))

    def _compare_restored(self, recorded: Inputs, weights: dict[str, Weight]) -> StateError | None:
        """Tell a base model from weights that the training changes, such as a moving average."""
        trained = changed_weights(recorded.weights, sketch_weights(self._items))
        frozen = []
        for name in self._changed_weights:
            if name not in trained and weights[name].is_frozen:
                frozen.append(name)
            else:
                weights[name] = self.current.weights[name]
        if not frozen:
            if not self._own:
                self._report(
                    "warning: the script has loaded other initial weights than when the run "
                    f"started, first in {self._changed_weights[0]}, and the trained weights "
                    "replace them; to start from the new ones, add --resume never"
                )
            return None
        if self._context.on_resume_mismatch == "stop":
            return self._error(describe_weights(frozen), _WEIGHTS_HINT)
        self._report(f"warning: the saved weights replace a different {describe_weights(frozen)}")
        return None
