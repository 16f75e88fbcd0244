"""Writes the error for changes without a merge rule, which names the flags that would allow them.

The job is stopping, so the slots can run again from other values, which shows how the script
updates each one. That only selects a flag for the user to confirm, and never affects a training.
"""

from __future__ import annotations

import collections
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import torch

from reknit._utils.errors import UsageError
from reknit.worker.process.current_session import restart_mode_hint
from reknit.worker.state.attributes.descriptions import Address, Description
from reknit.worker.state.attributes.opaque import is_iterator

from .effects import Effects
from .merging import Problem, Undefined, are_equal, is_missing, is_opaque, like, to_numbers
from .rules import LOGS, name_of

Trial = Callable[[int, Mapping[Address, Description]], dict[Address, Description]]
"""Computes a slot from some other values, and returns what it has made of them."""

_DISTANCE = 1000  # Of the trial values from the real one.
_TOLERANCE = 1e-4  # Relative to that distance, so that a measured time is within it.
_NOISE_FACTOR = 4
_MAX_SLOTS = 8
_MAX_SEPARATE_TRIALS = 8


class _Observation(NamedTuple):
    """What a slot has made of a high and of a low value."""

    high: Description
    low: Description
    from_high: Description
    from_low: Description
    from_high_again: Description  # It shows the noise, as of a measured time.


def propose_rules(
    problems: Sequence[Problem], slots: Sequence[int], trial: Trial, *, adds_hooks: bool
) -> dict[Address, str | None]:
    """Return the rule that describes each change, or None if there is none."""
    rules = _propose(problems, slots, trial, adds_hooks=adds_hooks)
    # A value may depend on a counter, which each slot will see as under plain `python`.
    others = [problem for problem in problems if rules[problem.address] != "count"]
    if None in rules.values() and len(others) < len(problems):
        rules |= _propose(others, slots, trial, adds_hooks=adds_hooks)
    # A value that follows another one, as a mean follows a sum, only seems to follow itself.
    accumulated = [one for one in others if (rules[one.address] or "").startswith(("sum", "decay"))]
    for problem in accumulated[:_MAX_SEPARATE_TRIALS] if len(accumulated) > 1 else ():
        (alone,) = _propose([problem], slots, trial, adds_hooks=adds_hooks).values()
        if not (alone or "").startswith(("count", "sum", "decay")):
            rules[problem.address] = None
    return rules


def _propose(
    problems: Sequence[Problem], slots: Sequence[int], trial: Trial, *, adds_hooks: bool
) -> dict[Address, str | None]:
    pairs = {problem.address: pair for problem in problems if (pair := _trial_values(problem))}
    observed = collections.defaultdict(list)
    with suppress(Exception):  # The script may reject such values.
        for slot in slots[:_MAX_SLOTS] if pairs else ():
            starts = [{address: pairs[address][side] for address in pairs} for side in (0, 1, 0)]
            results = [trial(slot, start) for start in starts]
            for address, pair in pairs.items():
                observed[address].append(_Observation(*pair, *(one[address] for one in results)))

    rules: dict[Address, str | None] = {}
    for problem in problems:
        if problem.address[0] == LOGS:  # Every worker needs all logs.
            rules[problem.address] = None
        elif is_opaque(problem.after) or (adds_hooks and problem.after is True):
            rules[problem.address] = "cache"
        elif problem.is_extension or _has_grown(problem):
            rules[problem.address] = "append"
        elif problem.address in pairs:
            rules[problem.address] = _describe_update(problem, observed[problem.address])
        else:
            rules[problem.address] = "last_change"
        if rules[problem.address] == problem.rule:
            rules[problem.address] = "sum" if problem.rule == "count" else None
    return rules


def _has_grown(problem: Problem) -> bool:
    match problem.before, problem.after:
        case (_, ("container", _, kind, _, None, members)) if kind != ("builtins", "tuple"):
            old = problem.before[-1] if type(problem.before) is tuple else ()
            return is_missing(problem.before) or problem.rule == "append" or len(members) > len(old)
        case (("tensor", *_, old), ("tensor", *_, new)):
            return bool(old.dim() and new.dim() and len(new) > len(old))
    return False


def _trial_values(problem: Problem) -> tuple[Description, Description] | None:
    after = problem.after
    if type(after) is bool:
        return True, False
    if type(after) is str:
        return f"{after}+", f"{after}-"
    with suppress(Undefined):
        if after is not None and not _has_grown(problem):
            (number,) = to_numbers([after])
            return like(after, number + _DISTANCE), like(after, number - _DISTANCE)
    return None


def _describe_update(problem: Problem, observations: Sequence[_Observation]) -> str | None:
    touched = [
        one
        for one in observations
        if not (are_equal(one.high, one.from_high) and are_equal(one.low, one.from_low))
    ]
    if not touched:  # The script writes it only if it is unset, or outdated.
        return "first" if observations else None
    # Assigning the same flag or small integer again leaves no trace.
    is_always_written = len(touched) == len(observations) and type(problem.after) in (
        bool,
        int,
        str,
    )
    assignment = "last" if is_always_written else "last_change"
    if type(problem.after) in (bool, str):
        return assignment if all(one.from_high == one.from_low for one in touched) else None
    rule = _describe_arithmetic(touched, is_in_each_slot=len(touched) == len(observations))
    if (rule or "").startswith("decay") and is_missing(problem.before):
        return None  # The first value may be a sample, or a fraction of one.
    return assignment if rule == "last" else rule


def _describe_arithmetic(touched: Sequence[_Observation], *, is_in_each_slot: bool) -> str | None:
    try:
        columns = zip(*map(to_numbers, touched), strict=True)
        high, low, from_high, from_low, again = (torch.stack(each).double() for each in columns)
    except (Undefined, RuntimeError):
        return None

    slopes = (from_high - from_low) / (high - low)
    slope = float(slopes.mean())
    keeps_high, keeps_low = torch.equal(from_high, high), torch.equal(from_low, low)
    if keeps_high != keeps_low:
        return "max" if keeps_high else "min"
    if (slopes - slope).abs().max() > _TOLERANCE or not -_TOLERANCE < slope < 1 + _TOLERANCE:
        return None
    if slope > 1 - _TOLERANCE:
        is_counter = is_in_each_slot and bool((from_high - high == 1).all())
        return "count" if is_counter and high[0].numel() == 1 else "sum"
    if slope > _TOLERANCE:
        return f"decay:{slope:.6g}"
    # For example, an average is derived from a sum and a count.
    is_derived = (from_high - from_low).abs().max() > _NOISE_FACTOR * (
        from_high - again
    ).abs().max()
    return None if is_derived else "last"


def undeclared_error(rules: Mapping[Address, str | None], effects: Effects) -> UsageError:
    """Return the error for some changes, given the result of :func:`propose_rules`."""
    names = _join(map(name_of, rules))
    message = (
        f"ring mode does not support this Trainer: a micro-batch changes {names} without a merge "
        "rule that fits"
    )
    if iterators := [name_of(each) for each in rules if is_iterator(effects.advanced.get(each))]:
        return UsageError(
            message,
            hint=f"each worker would advance its own copy of {_join(iterators)}, so put its items "
            f"into the training data, advance it in a callback, or {restart_mode_hint()}",
        )
    if unfit := [name_of(address) for address, rule in rules.items() if rule is None]:
        return UsageError(
            message,
            hint=f"no rule describes the update of {_join(unfit)}; compute such a value in log() "
            "or in a callback, and start a moving average from a number; if an inexact value "
            f"suffices, {_describe_flags(rules, effects)}; otherwise, {restart_mode_hint()}",
        )
    return UsageError(
        message, hint=f"{_describe_flags(rules, effects)}; otherwise, {restart_mode_hint()}"
    )


def _describe_flags(rules: Mapping[Address, str | None], effects: Effects) -> str:
    flags = dict(_flag(address, rule or "last_change", effects) for address, rule in rules.items())
    listed = " ".join(f"--merge {shlex.quote(f'{name}={rule}')}" for name, rule in flags.items())
    text = (
        f"add `{listed}` to the same command, which then resumes the run; such a flag asserts "
        "that no micro-batch's loss reads what an earlier one has written, except for a `count`"
    )
    if "cache" in flags.values():
        text += "; a `cache` has only the changes of its own worker, and is not saved"
    return text


def _flag(address: Address, rule: str, effects: Effects) -> tuple[str, str]:
    """Return a pattern and its rule. It covers the further keys that the data may add later."""
    keys = list(address)
    for index in range(2, len(address)):
        is_tally = isinstance(effects.value(address[:index]), collections.defaultdict)
        is_tally |= isinstance(effects.value(address[:index]), collections.Counter)
        is_name = type(address[index]) is str and address[index].isidentifier()
        if not is_name or (is_tally and rule in ("append", "count", "sum")):
            keys[index] = "*"
    is_general = keys != list(address)
    return name_of(tuple(keys)), "sum" if is_general and rule == "count" else rule


def _join(names: Iterable[str]) -> str:
    *others, last = dict.fromkeys(names)
    return f"{', '.join(others)} and {last}" if others else last
