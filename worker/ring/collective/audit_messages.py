"""Explains to the user why redundant computations of a micro-batch have differed."""

from __future__ import annotations

from collections.abc import Sequence

from .redundant_computation import NO_STEP, AuditVerdict, Cause

NO_MAJORITY_HINT = (
    "use at least three workers so that a majority can identify the faulty one; the run resumes "
    "from its latest checkpoint"
)
_MAX_SAMPLES_SHOWN = 8
_GRADIENT_HINT = (
    "Check whether the script depends on untracked state (declare it in State), a file, the "
    "time, an environment variable or ring.id. If it does not, test the CPU and memory of that "
    "machine"
)
_KERNELS_HINT = (
    "This is expected with nondeterministic kernels or different hardware. Training continues, "
    "but faulty gradients cannot be detected. For bitwise reproducible results, call "
    "torch.use_deterministic_algorithms(True) and set torch.backends.cudnn.benchmark = False "
    "before the training loop, and do not use --numerics relaxed"
)


def describe(
    verdict: AuditVerdict, step: int, samples: Sequence[int], *, compared: int = NO_STEP
) -> str:
    """Return a message that explains why redundant computations of a micro-batch differed.

    Args:
        compared: The latest earlier step in which slots were compared.
    """
    ids = ", ".join(map(str, samples[:_MAX_SAMPLES_SHOWN]))
    if len(samples) > _MAX_SAMPLES_SHOWN:
        ids += ", …"
    slot = f"slot {verdict.slot} of step {step} (samples {ids})"
    wrong = ", ".join(verdict.wrong)
    if verdict.is_about_sample_order:
        return (
            f"the sampler of {wrong} yields the samples of this epoch (step {step}) in a "
            f"different order than the sampler of {verdict.reporter}. Check whether it depends on "
            "the time, a process ID, hash(), the order of a set, or untracked state."
        )
    if verdict.cause == Cause.DIFFERENT_DATA:
        return (
            f"the data or labels of {wrong} differ from those of {verdict.reporter} in {slot}. "
            "Check for different files or file order, an unseeded split (see --seed), and values "
            "from hash() or a set" + _unverified_steps(verdict, step, compared)
        )
    if verdict.cause == Cause.FAULTY_WORKER:
        return (
            f"{wrong} computes a different gradient than {verdict.reporter} from the same weights "
            f"and data in {slot}. " + _GRADIENT_HINT + _unverified_steps(verdict, step, compared)
        )
    if verdict.cause == Cause.SKIPPED:
        return (
            f"{wrong} skipped a micro-batch that {verdict.reporter} computed, {slot}, because its "
            "script caught an exception"
        )
    if verdict.cause == Cause.NO_MAJORITY:
        return (
            f"{wrong} compute different gradients from the same weights and data in {slot}, and "
            "no majority shows which is correct"
        )
    return _describe_nondeterminism(verdict, slot)


def _describe_nondeterminism(verdict: AuditVerdict, slot: str) -> str:
    """Return the message for a difference that no worker is at fault for."""
    if verdict.cause == Cause.INEXACT_KERNELS:
        return f"the same weights and data gave different gradients in {slot}. {_KERNELS_HINT}"

    if verdict.in_batch:
        subject = "micro-batches"
        kernels = ""
    else:
        subject = "gradients"
        kernels = (
            ". If the script does neither, one of its operations has a nondeterministic kernel"
        )

    return (
        f"{subject} are not reproducible: {slot} differs each time it is computed. The script uses "
        "its own random generator or keeps its own state. Create the generator for each sample or "
        "micro-batch from the slot's seed: "
        f"numpy.random.default_rng(torch.initial_seed()){kernels}"
    )


def _unverified_steps(verdict: AuditVerdict, step: int, compared: int) -> str:
    """Return a sentence that lists the committed steps with unverified, suspect gradients."""
    if step - compared < 2:
        return ""
    return (
        f". The gradients that {', '.join(verdict.wrong)} computed in steps {compared + 1} to "
        f"{step - 1} were not verified"
    )
