"""Decides whether a resume was exact, and words the verdict. All functions are pure."""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from reknit._utils.formatting import format_count
from reknit.checkpoint.description import Condition
from reknit.events import ResumeVerdict
from reknit.worker.state.snapshots.parts import StepDigests
from reknit.worker.state.tensors import rounding


class Severity(enum.IntEnum):
    """How serious a finding is. From ``GENERATOR`` on, the resume differs."""

    NONE = 0
    NONDETERMINISM = 1
    CHANGE = 2  # A difference that a changed condition or a transient fault explains.
    CAVEAT = 3  # A possible effect of the resume that the digests cannot show.
    GENERATOR = 4
    WEIGHTS = 5
    INPUT = 6  # A batch or a learning rate, which also changes the weights.
    OBSERVED = 7  # A difference that was found without digests, such as another data order.
    LOST_STEPS = 8


# The batch after a planned stop, and the compared fields of `StepDigests`. Causes precede effects.
_FIELDS = {
    "next_batch": (Severity.INPUT, "the next batch"),
    "batch": (Severity.INPUT, "the batch"),
    "learning_rates": (Severity.INPUT, "a learning rate"),
    "torch_generators": (Severity.GENERATOR, "torch's random number generator"),
    "numpy_generator": (Severity.GENERATOR, "NumPy's global random number generator"),
    "python_generator": (Severity.GENERATOR, "Python's global random number generator"),
    "declared_generators": (Severity.GENERATOR, "a declared random number generator"),
    "weights": (Severity.WEIGHTS, "a weight or a gradient"),
}
BATCH_FIELDS = frozenset({"next_batch", "batch"})
_UNDECLARED = (
    "state that is not saved, such as an optimizer, a scheduler, a counter or a random generator; "
    "or a data position that is not restored, as with next(iterator) on a further loader"
)
_OTHER_DATA = (
    "a split with its own unseeded generator, which lets validation data into the training; a "
    "data position, an option or a random generator inside the dataset; a missing "
    "sampler.set_epoch(); a stream that depends on the training, which needs state_dict(); or an "
    "edited dataset"
)
STATE_ADVICE = (
    "declare the missing state in State, or pass replay=True to state.loop() or attach() for a "
    "generator in the worker processes of a loader"
)
_CAUSES = {
    "next_batch": _OTHER_DATA,
    "batch": _OTHER_DATA,
    "torch_generators": (
        f"{_UNDECLARED}; or, on a GPU, torch.compile with dropout inside activation checkpointing "
        '(see "Limits" in docs/how-to/resume-with-state.md)'
    ),
}
_UNPROVEN = "This comparison cannot show whether the saved state is complete."
_RANDOM = (
    "Likely cause: nondeterministic kernels (see torch.use_deterministic_algorithms), or random "
    f"numbers from a source that is neither seeded nor declared. {_UNPROVEN}"
)
_MARGIN = f"the margin of {rounding.MARGIN:.0%} for rounding"
_SMALL_EFFECTS = (
    "To find lost state with a later effect, use --test-resume. To find a smaller effect, also "
    "call torch.use_deterministic_algorithms(True)."
)


class Finding(NamedTuple):
    """One result of the checks. The most serious one is the verdict."""

    severity: Severity
    outcome: ResumeVerdict
    summary: str  # A short clause for the console.
    explanation: str = ""  # Further sentences for `reknit report`.


class Deviation(NamedTuple):
    """How far the replays of a step are from its record, in the units of their projections."""

    size: float = 0.0
    distance: float = 0.0  # From the record to the closest replay.
    spread: float = 0.0  # Among the replays.

    @classmethod
    def of(cls, recorded: bytes, *replayed: bytes) -> Deviation:
        """Compare projections. The result is zero if one of them is missing."""
        if not all([recorded, *replayed]):
            return cls()
        return cls(
            rounding.size([recorded, *replayed]),
            min(rounding.distance(recorded, projection) for projection in replayed),
            rounding.spread(replayed),
        )

    @classmethod
    def combine(cls, parts: Iterable[Deviation]) -> Deviation:
        """Treat the results of the ranks, which may hold shards, as the parts of one vector."""
        return cls(*(math.hypot(*values) for values in zip(*parts, strict=True)))

    @property
    def exceeds_margin(self) -> bool:
        """Whether the step needs further replays."""
        return self.distance > rounding.MARGIN * self.size

    @property
    def is_systematic(self) -> bool:
        """Whether the replays are also much closer to each other than to the record."""
        return self.exceeds_margin and self.distance > rounding.SPREAD_FACTOR * self.spread

    @property
    def percent(self) -> str:
        """The formatted relative distance."""
        if self.distance <= self.size / 1000:
            return "less than 0.1%"
        return f"{self.distance / (self.size or self.distance):.1%}"


class Comparison(msgspec.Struct, array_like=True):
    """What one rank knows about its resume."""

    # The number of steps that were recorded before and after the restart, and the last of them.
    compared: int = 0
    last_step: int = 0
    differing: dict[str, int] = {}  # The first step with a difference, by field.
    unstable: set[str] = set()  # The fields in which two replays differ from each other.
    # Whether the processes of two replays have different samples, as after an unseeded split.
    has_other_samples: bool = False
    faulty_steps: set[int] = set()  # The steps that produced NaN only before the restart.
    changed: set[Condition] = set()
    # Whether the samples that the resume has skipped are known to be the consumed ones.
    is_data_order_checked: bool = False
    is_next_batch_checked: bool = False
    is_data_unchanged: bool = False  # Whether a sample of the dataset equals the run's record.
    reported: list[Finding] = []  # The findings of other components.
    deviations: dict[int, tuple[Deviation, Deviation]] = {}  # Of each step's result and momentum.
    # Whether an update has differed. Later steps start from other weights, so differences grow.
    has_drifted: bool = False

    def add(
        self,
        step: int,
        original: StepDigests,
        replay: StepDigests,
        *further: StepDigests,
        is_test: bool = False,
    ) -> None:
        """Compare the executions of the next step. Further replays identify nondeterminism."""
        self.compared += 1
        self.last_step = step
        executions = original, replay, *further
        projections = [execution.projection for execution in executions]
        # A test has further replays anyway, which show how far the differences grow.
        if all(projections) and (is_test or not self.has_drifted):
            momentum = Deviation.of(*(execution.momentum for execution in executions))
            self.deviations[step] = Deviation.of(*projections), momentum

        if original.loose_weights:  # The records of 0.7.0 and earlier lack this digest.
            original, replay, *others = (
                one._replace(weights=one.weights ^ one.loose_weights) for one in executions
            )
            further = tuple(others)
        self.has_drifted |= bool(original.has_update) and replay.weights != original.weights
        for field in _FIELDS.keys() & StepDigests._fields:
            digest = getattr(replay, field)
            if digest != getattr(original, field):
                self.differing.setdefault(field, step)
            if any(digest != getattr(other, field) for other in further):
                self.unstable.add(field)
        if original.has_nan and not replay.has_nan:
            self.faulty_steps.add(step)

    @property
    def may_round(self) -> bool:
        """Whether a step differs, and no identical momentum shows that its gradients are equal."""
        return any(
            result.distance and (momentum.distance or not momentum.size)
            for result, momentum in self.deviations.values()
        )


def judge(
    comparisons: Sequence[Comparison],
    *,
    deterministic_kernels: bool,
    resized: bool = False,
    advice: str = STATE_ADVICE,
) -> list[Finding]:
    """Return at least one finding, starting with the most serious.

    Args:
        comparisons: The comparison of each rank, in rank order.
        deterministic_kernels: Whether different weights prove a wrong resume, unless two replays
            also differ. Otherwise, the deviations decide.
        resized: Whether the world size has changed since the state was saved.
        advice: What the user can do about a difference.
    """
    findings = [finding for comparison in comparisons for finding in comparison.reported]
    if any(comparison.differing for comparison in comparisons):
        findings += _judge_differences(
            comparisons, advice, deterministic_kernels=deterministic_kernels
        )
    else:
        findings.append(_describe_checks(comparisons, resized=resized))
    return by_severity(findings)


def by_severity(findings: Sequence[Finding]) -> list[Finding]:
    """Return each caveat, and the first finding of any other severity, which most ranks repeat."""
    first: dict[object, Finding] = {}
    for finding in sorted(findings, key=lambda finding: -finding.severity):
        is_caveat = finding.severity is Severity.CAVEAT
        first.setdefault(finding if is_caveat else finding.severity, finding)
    return list(first.values())


def _judge_differences(
    comparisons: Sequence[Comparison], advice: str, *, deterministic_kernels: bool
) -> list[Finding]:
    differences = sorted(
        (step, list(_FIELDS).index(field), rank, field)
        for rank, comparison in enumerate(comparisons)
        for field, step in comparison.differing.items()
    )
    first_step = differences[0][0]
    if any(first_step in comparison.faulty_steps for comparison in comparisons):
        summary = f"step {first_step} produced NaN only before the restart"
        return [Finding(Severity.CHANGE, "inconclusive", summary)]

    unstable = {field for comparison in comparisons for field in comparison.unstable}
    changed = {condition for comparison in comparisons for condition in comparison.changed}
    # The fields that may differ even after a correct resume.
    explained = unstable | _affected_fields(changed)
    if changed.isdisjoint({Condition.DATASET, Condition.SKIPPED_STEPS}):
        # An edit or other hardware can transform the same samples differently, but must not hide
        # other samples, such as those of an unseeded split.
        if not any(comparison.is_data_unchanged for comparison in comparisons):
            explained -= BATCH_FIELDS - unstable
        if any(comparison.has_other_samples for comparison in comparisons):
            explained -= BATCH_FIELDS  # Without a restart, the samples would have stayed the same.
    if not deterministic_kernels:
        explained.add("weights")

    findings = []
    is_rounded = "weights" in explained and not changed and unstable.isdisjoint(BATCH_FIELDS)
    if is_rounded and (finding := _judge_deviations(comparisons, advice)):
        findings.append(finding)
        differences = [entry for entry in differences if entry[-1] != "weights"]
    for step, _, rank, field in differences:
        severity, subject = _FIELDS[field]
        summary = f"in step {step}, {subject} of rank {rank} is not the same as before the restart"
        if field == "next_batch":
            summary = (
                f"the next batch of rank {rank} differs from the one before the stop, possibly "
                "because of an unseeded split or augmentation, or state in the dataset"
            )
        if field not in explained:
            findings.append(Finding(severity, "differs", summary, _explain(field, advice)))
        elif changed:
            names = " and the ".join(condition for condition in Condition if condition in changed)
            summary += f", which the change of the {names} can explain"
            findings.append(Finding(Severity.CHANGE, "inconclusive", summary, _UNPROVEN))
        else:
            if unstable:
                summary += ", but two replays also differ"
            findings.append(Finding(Severity.NONDETERMINISM, "nondeterministic", summary, _RANDOM))
    return findings


def _affected_fields(changed: set[Condition]) -> set[str]:
    if changed - {Condition.HARDWARE, Condition.TORCH, Condition.THREADS, Condition.DROPOUT_MASKS}:
        return set(_FIELDS)
    # Transforms of a batch compute with floats, and a GPU's generator advances by an amount that
    # depends on the model of the GPU.
    return {"next_batch", "batch", "torch_generators", "weights"} if changed else set()


def _judge_deviations(comparisons: Sequence[Comparison], advice: str) -> Finding | None:
    """Judge the weights by their projections, or return None if no step has any."""
    deviations = {}
    momenta = {}
    for step in sorted({step for comparison in comparisons for step in comparison.deviations}):
        by_rank = [one.deviations[step] for one in comparisons if step in one.deviations]
        deviations[step], momenta[step] = map(Deviation.combine, zip(*by_rank, strict=True))
    if not deviations:
        return None

    def describe(step: int) -> str:
        percent = deviations[step].percent
        return f"the result of step {step} differs by {percent} from that before the restart"

    for step, deviation in deviations.items():
        # Adam amplifies the rounding of small gradients in its update, but not in its momentum.
        if deviation.exceeds_margin and (deviation.is_systematic or momenta[step].is_systematic):
            summary = f"{describe(step)}, which exceeds {_MARGIN}"
            return Finding(Severity.WEIGHTS, "differs", summary, _explain("weights", advice))
    for step, deviation in deviations.items():
        if deviation.exceeds_margin:
            summary = f"{describe(step)}, but rounding or randomness has a similar effect"
            return Finding(Severity.NONDETERMINISM, "nondeterministic", summary, _RANDOM)
    summary = f"{describe(max(deviations))}, which is within {_MARGIN}"
    return Finding(Severity.NONE, "verified", summary, _SMALL_EFFECTS)


def _explain(field: str, advice: str) -> str:
    return (
        f"Likely cause: {_CAUSES.get(field, _UNDECLARED)}. If you have changed a library, a "
        f"configuration or the data, a difference is expected. Otherwise, {advice}."
    )


def _describe_checks(comparisons: Sequence[Comparison], *, resized: bool) -> Finding:
    """State what was checked in a resume in which no digest differs."""
    checked = f"The {'shapes of the ' if resized else ''}restored objects were read back."
    if all(comparison.is_data_order_checked for comparison in comparisons):
        checked += " The data order is unchanged."

    counts = [comparison.compared for comparison in comparisons if comparison.compared]
    if counts:
        last_step = max(comparison.last_step for comparison in comparisons)
        summary = (
            f"bitwise identical after {format_count(max(counts), 'compared step')} (up to step "
            f"{last_step}) on {len(counts)} of {format_count(len(comparisons), 'rank')}"
        )
        checked += " The weights, batches, learning rates and generators were compared."
        return Finding(Severity.NONE, "verified", summary, checked)

    event = "a change of the world size" if resized else "a planned stop or a rollback"
    summary = f"batch contents and step results were not compared, as is normal after {event}"
    if any(comparison.is_next_batch_checked for comparison in comparisons):
        summary = "the next batch is identical; no step was recorded after the planned stop"
    return Finding(Severity.NONE, "not compared", summary, checked)
