"""Does the training depend, from this place of the script on, on what a call here gives?

    if training_dependency.depends_on(sys._getframe()): …        # in something that the script calls

A sum of an epoch's losses may be printed, or it may lower the learning rate. The same way back through the source as
in `program_slice` tells, from the end of the script to the statement that is being run, in each function on the way.
"""

from __future__ import annotations

import ast
import dataclasses
from collections.abc import Sequence
from types import FrameType

import torch

from reknit.core import log

from . import resolve_objects
from .expression_flow import CHANGES, Live, container
from .name_lookup import Scope
from .program_slice import Flow, Slicer
from .step_loop import is_at

_log = log.get("script")
_IMMUTABLE = (int, float, str, torch.device)


def depends_on(frame: FrameType | None) -> bool:
    """True if the training goes by what the script's innermost statement gives; False too if its source does not tell.

    Args:
        frame: the one that asks, or any that it was called from.
    """
    frames = list(resolve_objects.of_the_script(frame))[::-1]
    try:
        return bool(frames) and _Later(frames).wants(frames)
    except Exception as error:  # noqa: BLE001 - scripts hold anything; nobody's training ends because it is odd
        _log.debug("what the script does later is not known", exc_info=error)
        return False


class _Later(Slicer):
    def __init__(self, frames: Sequence[FrameType]) -> None:
        super().__init__(frames[0], {}, frames[1:])

    def wants(self, frames: Sequence[FrameType]) -> bool:
        live: Live = set()
        wanted = False
        for frame in frames:
            root = resolve_objects.body_of(frame.f_code)
            if root is None or isinstance(root, ast.Lambda):
                return wanted
            scope = Scope(frame.f_code, frame.f_globals, frame)
            flow = Flow(ends=frozenset(live), wanted=wanted)
            wanted = self._down(root.body, frame, live, scope, flow, last=frame is frames[-1])
        return wanted

    def _down(
        self, block: Sequence[ast.stmt], frame: FrameType, live: Live, scope: Scope, flow: Flow, *, last: bool
    ) -> bool:
        """Go back to the statement that is being run; return whether what it gives counts."""
        number, node = next((n, one) for n, one in enumerate(block) if is_at(one, frame.f_lineno))
        counts = self._block(block[number + 1 :], live, scope, flow)
        flow = dataclasses.replace(flow, more=flow.more or counts)
        inside = [node, *getattr(node, "handlers", ()), *getattr(node, "cases", ())]
        blocks = [getattr(one, name, None) or [] for one in inside for name in ("body", "orelse", "finalbody")]
        within = next((one for one in blocks if any(is_at(statement, frame.f_lineno) for statement in one)), None)
        if within is None:
            return self._gives(node, live, scope, flow, last=last)
        if isinstance(node, ast.For | ast.While):  # and so it goes on with the next round
            after = frozenset(live)
            trains = self._statement(node, live, scope, flow)
            flow = dataclasses.replace(flow, again=frozenset(live), out=after, more=flow.more or trains)
        return self._down(within, frame, live, scope, flow, last=last)

    def _gives(self, node: ast.stmt, live: Live, scope: Scope, flow: Flow, *, last: bool) -> bool:
        """True if a statement gives a value to something live, or decides on what counts."""
        if last:  # `all_reduce(total)` changes what it is given
            calls = [one for one in ast.walk(node) if isinstance(one, ast.Call)]
            given = [part for call in calls for part in (*call.args, *(k.value for k in call.keywords))]
            given += [part for one in given if isinstance(one, ast.List | ast.Tuple) for part in one.elts]
            given = [one for one in given if not isinstance(self.names.value(one, scope), _IMMUTABLE)]
            if any(self.names.key(container(part), scope) in live for part in given):
                return True
        match node:
            case ast.Return():
                return flow.wanted
            case ast.Expr(value=ast.Call(func=function) as call):  # `scheduler.step(mean(losses))`, `kept.append(…)`
                changed = function.value if isinstance(function, ast.Attribute) and function.attr in CHANGES else None
                takes = self._trains(function, scope) or (
                    changed is not None and self.names.key(container(changed), scope) in live
                )
                return takes and any(isinstance(part, ast.Call) for part in ast.walk(call) if part is not call)
            case ast.Assign(targets=targets, value=ast.Call() as call) if self._is_open(call, scope):
                # `loss = train_one_epoch(…)` trains, but not by what it returns
                return any(self._assign(target, set(live), scope) for target in targets)
            case ast.Expr():
                return False
        return self._statement(node, set(live), scope, flow)

    def _is_open(self, call: ast.Call, scope: Scope) -> bool:
        """True if it calls a function that is being run, and so is past its arguments."""
        called = {one.__code__ for one, _ in resolve_objects.functions(self.names.value(call.func, scope))}
        return any(frame.f_code in called for frame in self._frames)
