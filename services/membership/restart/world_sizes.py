"""Selects the nodes that give a usable world size, and learns which sizes fail.

The job uses the largest size that ``--nnodes`` permits and that `SizeLimits` does not exclude. If
five nodes have two ranks each, and the global batch allows only 4, 8 or 16 ranks, one is a spare.

* The ranks *reject* a size at which they cannot run. A *temporary* rejection holds only for the
  current training state, such as the position of a data stream within its epoch.
* A *failed* size is suspected of having caused a failure. It is *persistent* if a failure was
  fatal, or if its failures have lasted for longer than an outage is expected to.
* The *fallback* is the size to which the job returns, normally the last one that has trained.

For example, a job trains with 8 ranks, grows to 12 and crashes before its next step. It restarts
with 8 ranks, and avoids 12 for `MIN_BACKOFF` seconds. See docs/design/restart-mode.md.
"""

from __future__ import annotations

import functools
import itertools
import operator
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec.structs import replace

from reknit._utils.formatting import format_count
from reknit.events import FailedSize, SizeLimits, WorkerFailed
from reknit.job.run.retries import MIN_WORK, retry_pause, retry_period
from reknit.job.run.sizes import is_usable, reason_against, without_failures, without_temporary
from reknit.services.membership.state import natural_sort_key

from .bad_nodes import judge
from .state import Attempt, RestartState

# Seconds for which the job avoids a failed size. The minimum exceeds the default `join_timeout`,
# so that a wait for nodes can time out before a retry of the failed size interrupts it.
MIN_BACKOFF = 900.0
_MAX_BACKOFF = 86_400.0
_BACKOFF_FACTOR = 3.0  # Multiplies the time since the first failure.
# A script without `State` that has run collectives for longer is assumed to have trained.
_SETUP_SECONDS = 60.0
# The restarts without progress that SIGKILL may cause before the size is suspected.
_KILLS_BY_CHANCE = 3

RankCounts = Mapping[str, int]  # By node.


def permitted_node_counts(log_state: RestartState) -> Sequence[int]:
    """Return the numbers of nodes in ascending order. A scale request replaces a range's end."""
    spec = log_state.spec
    if log_state.requested_workers is None or spec.node_counts:
        return spec.permitted_node_counts
    with_ranks = sum(count > 0 for count in log_state.targets.values())
    return range(spec.min_nodes, max(spec.min_nodes, with_ranks) + 1)


def rank_counts(log_state: RestartState, nodes: Iterable[str]) -> dict[str, int]:
    """Return the ranks that each node is expected to run, from the most direct evidence."""
    ready, attempt = log_state.ready, log_state.attempt

    def count(node: str) -> int:
        if node in ready:
            return len(ready[node].members)
        if node in log_state.targets:
            return log_state.targets[node]
        if attempt and node in attempt.by_node:
            return len(attempt.by_node[node])
        return log_state.nodes[node].nproc

    return {node: count(node) for node in nodes}


def can_run(log_state: RestartState, nodes: Iterable[str], limits: SizeLimits) -> bool:
    """Return whether some of these nodes give a size that `limits` allows."""
    return bool(select(log_state, rank_counts(log_state, sorted(nodes)), limits))


def last_resort(limits: SizeLimits) -> SizeLimits:
    """Allow the sizes that an outage may have made fail. Retrying them is better than waiting."""
    return replace(limits, failed=tuple(entry for entry in limits.failed if entry.is_persistent))


def select(log_state: RestartState, counts: RankCounts, limits: SizeLimits) -> dict[str, int]:
    """Return the nodes of the largest usable size; empty if there is none.

    Suppose that a job grows from nodes a and b to a, b and c, and a rank on c crashes. Either the
    size or node c may be at fault. The size therefore remains usable with a, b and d.
    """
    selected = _select_largest(log_state, counts, limits)
    suspects = {entry.node for entry in limits.failed if entry.node}
    suspects.difference_update(log_state.fallback_nodes)  # They have worked before.
    if not suspects:
        return selected
    trusted = {node: count for node, count in counts.items() if node not in suspects}
    unexplained = tuple(entry for entry in limits.failed if entry.node not in suspects)
    without_suspects = _select_largest(log_state, trusted, replace(limits, failed=unexplained))
    return selected if size_of(selected) > size_of(without_suspects) else without_suspects


def size_of(counts: RankCounts) -> int:
    """Return the world size of these nodes."""
    return sum(counts.values())


def _select_largest(
    log_state: RestartState, counts: RankCounts, limits: SizeLimits
) -> dict[str, int]:
    preferred = _preferred(log_state, counts, max(_possible_counts(log_state, counts), default=0))
    if not preferred or is_usable(limits, size_of(preferred)):
        return preferred
    usable = (size for size in range(size_of(counts), 0, -1) if is_usable(limits, size))
    return select_size(log_state, counts, usable)


def select_size(
    log_state: RestartState, counts: RankCounts, candidates: Iterable[int]
) -> dict[str, int]:
    """Return the fewest nodes that give the first possible candidate; empty if none is possible."""
    numbers = _possible_counts(log_state, counts)
    # Equal nodes need no table of subset sums, whose size is cubic in the number of nodes.
    if len(set(counts.values())) == 1:
        per_node = max(counts.values())
        by_size = {number * per_node: number for number in numbers}
        return _preferred(log_state, counts, next(filter(None, map(by_size.get, candidates)), 0))

    counts = _preferred(log_state, counts)
    sums, *later_sums = _subset_sums(tuple(counts.values()))
    possible = _union(sums[number] for number in numbers)
    size = next((size for size in candidates if _contains(possible, size)), None)
    if size is None:
        return {}
    missing = min(number for number in numbers if _contains(sums[number], size))
    selected = {}
    for (node, count), later in zip(counts.items(), later_sums, strict=True):
        if missing and _contains(later[missing - 1], size - count):  # Later nodes supply the rest.
            selected[node] = count
            missing -= 1
            size -= count
    return selected


def _possible_counts(log_state: RestartState, nodes: Collection[str]) -> list[int]:
    return [number for number in permitted_node_counts(log_state) if number <= len(nodes)]


def _preferred(
    log_state: RestartState, counts: RankCounts, number: int | None = None
) -> dict[str, int]:
    """Return the first `number` nodes, preferring good ones that hold snapshots and standbys."""
    nodes = list(counts)
    if attempt := log_state.attempt:
        # The nodes that were added for a failed size may be faulty, and do not hold the snapshot.
        proven = log_state.fallback_nodes if attempt.has_failed_size else ()
        failed = {entry.node for entry in log_state.size_limits.failed}
        # A node whose verdict has expired may still be broken, so other spares come first.
        nodes.sort(key=lambda node: node in failed or node in log_state.judgments)
        nodes = [*proven, *attempt.by_node, *dict(attempt.layout), *nodes]
    if verdicts := judge(log_state, log_state.clock):
        severity = {node: 1 + verdict.is_conclusive for node, verdict in verdicts.items()}
        nodes.sort(key=lambda node: severity.get(node, 0))
    ordered = {node: counts[node] for node in nodes if node in counts}
    return dict(itertools.islice(ordered.items(), number))


def reason_against_nodes(
    log_state: RestartState, counts: RankCounts, limits: SizeLimits
) -> str | None:
    """Return why the job cannot use all these nodes up to its maximum, if it cannot."""
    permitted = permitted_node_counts(log_state)
    nodes = _preferred(log_state, counts, permitted[-1])
    if len(nodes) not in permitted:
        return f"--nnodes {log_state.spec.nnodes} does not allow {format_count(len(nodes), 'node')}"
    return reason_against(limits, size_of(nodes))


def could_ever_run(log_state: RestartState) -> bool:
    """Return whether new targets, or more or fewer nodes, could give a size that is accepted."""
    limits = log_state.size_limits
    if log_state.targets and is_usable(limits, size_of(log_state.targets)):
        return True  # The agents are changing their numbers of ranks.
    # Future nodes are assumed to have `--nproc-per-node` ranks, or as many as some known node.
    per_node = {log_state.spec.nproc_per_node, *rank_counts(log_state, log_state.nodes).values()}
    permitted = permitted_node_counts(log_state)
    sums = [1]
    for _ in range(permitted[-1]):
        sums.append(_union(sums[-1] << count for count in per_node))
    possible = _union(sums[number] for number in permitted)
    limits = without_failures(limits)
    return any(
        _contains(possible, size) and is_usable(limits, size)
        for size in range(1, possible.bit_length())
    )


def keep_positions(nodes: Collection[str], previous: Attempt | None) -> list[str]:
    """Order nodes so that ranks stay in place. If d replaces b in [a, b, c], return [a, d, c]."""
    before = previous.by_node if previous else ()
    new = sorted(set(nodes).difference(before), key=natural_sort_key)
    order = []
    for node in before:
        if node in nodes:
            order.append(node)
        elif new:
            order.append(new.pop(0))
    return order + new


# A set of sizes is a bit mask, so {2, 4} is 0b10100. Adding a node with n ranks shifts it by n.


@functools.lru_cache(maxsize=8)
def _subset_sums(counts: tuple[int, ...]) -> list[list[int]]:
    """Return a table in which ``table[i][n]`` has the sums of ``n`` elements of ``counts[i:]``."""
    rows = [[1] + [0] * len(counts)]
    for count in reversed(counts):
        rows.append([1, *(same | fewer << count for fewer, same in itertools.pairwise(rows[-1]))])
    return rows[::-1]


def _union(masks: Iterable[int]) -> int:
    return functools.reduce(operator.or_, masks, 0)


def _contains(mask: int, size: int) -> bool:
    return size >= 0 and bool(mask >> size & 1)


# ------------------------------------------------------------------------------------- Failed sizes


def record_end(log_state: RestartState, attempt: Attempt) -> None:
    """Make the size of an ended attempt the fallback if the attempt has trained."""
    saved_size = log_state.spec.resume_size
    if saved_size and not log_state.size_limits.fallback:
        # A job that saved with 8 ranks and is requeued with 12 can return to 8. With only 4, it
        # gets no fallback. Otherwise, a bug in the script would be blamed on size 4, and the job
        # would wait for 8 ranks, time out and be requeued indefinitely.
        counts = rank_counts(log_state, sorted(log_state.healthy_nodes))
        if nodes := select_size(log_state, counts, [saved_size]):
            log_state.size_limits = replace(log_state.size_limits, fallback=saved_size)
            log_state.fallback_nodes = tuple(nodes)
            log_state.uses_state = True  # Only `reknit.State` writes checkpoints.

    has_failed = attempt.must_stop and not (attempt.lost or attempt.planned_stop_reason)
    may_be_setup = (
        has_failed and not log_state.uses_state and attempt.worked_seconds < _SETUP_SECONDS
    )
    has_trained = _may_have_trained(log_state, attempt) and not may_be_setup
    is_first_fallback = not (log_state.size_limits.fallback or has_failed)
    if not attempt.rejection and (has_trained or is_first_fallback):
        log_state.set_fallback(attempt)


def _may_have_trained(log_state: RestartState, attempt: Attempt) -> bool:
    if not log_state.uses_state:
        return attempt.worked_seconds >= MIN_WORK
    restored = attempt.restored_step
    if restored is None or attempt.rejection:
        return False
    # Ranks on lost nodes report no steps, and are assumed to have trained.
    return all(
        exit_.last_step > restored and not exit_.in_first_accumulation
        for exit_ in attempt.exits.values()
    )


def blame_size(
    log_state: RestartState, attempt: Attempt, failure: WorkerFailed, *, would_end_run: bool
) -> bool:
    """Count a failure against the attempt's size, or return False if it has another cause."""
    size, now = attempt.size, log_state.clock
    # A temporary rejection keeps the job at this size, and must not prevent its return.
    limits = without_temporary(log_state.size_limits)
    fallback = limits.fallback
    if attempt.lost or not fallback or fallback == size or not is_usable(limits, fallback):
        return False

    may_have_trained = _may_have_trained(log_state, attempt)
    if failure.is_script_failure:
        is_suspect = not may_have_trained or failure.signature == log_state.last_signature
    else:  # A SIGKILL may be an out-of-memory kill that the agent has not recognized.
        is_suspect = log_state.restarts_without_progress >= _KILLS_BY_CHANCE
    # Before the run ends, the fallback is worth an attempt even without evidence against the size.
    if not (is_suspect or would_end_run) and is_usable(limits, size):
        return False

    node = None if failure.unattributed else attempt.members[failure.rank].node
    failed = {entry.size: entry for entry in limits.failed}
    count, first_at, is_persistent = 1, now, failure.fatal
    if earlier := failed.get(size):
        count, first_at = earlier.count + 1, earlier.first_at
        is_persistent |= now - first_at >= retry_period(log_state.worked_seconds)
        node = node if node == earlier.node else None
    failed[size] = FailedSize(size, failure.error, node, count, first_at, is_persistent)
    # All sizes share one backoff. With separate ones, size A could become usable again while size B
    # is being tried, and the job would alternate between them forever.
    backoff = min(max(_BACKOFF_FACTOR * (now - first_at), MIN_BACKOFF), _MAX_BACKOFF)
    limits = replace(limits, failed=tuple(failed.values()), retry_at=now + backoff)

    # If the ranks may have trained, the cause may be unrelated, and is not worth a wait for nodes.
    # After a scale request, the service can change the number of ranks on each node instead.
    is_fixed = log_state.requested_workers is None
    if may_have_trained and is_fixed and not can_run(log_state, log_state.healthy_nodes, limits):
        return False
    log_state.size_limits = limits
    attempt.has_failed_size = True
    # This shorter pause applies only if the nodes allow no other size, so that this one is retried.
    attempt.retry_pause = retry_pause(count, log_state.worked_seconds)
    return True
