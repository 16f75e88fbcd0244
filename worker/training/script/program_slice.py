"""Which variables of a script steer what it trains: a backward slice through its own source.

    found = program_slice.take(frame, step, {"dataset": dataset})       # the script is in a step
    for variable in found.in_step: print(variable.path, variable.get())

Each worker goes through its own micro-batches, and one that comes later has not gone through the steps before. So a
counter, a running mean or the stage of a curriculum is a part of the run's state if the loss depends on it, whether it
is tracked or not; and nothing of the sort if it is only printed. The source tells: the slice begins at what trains
(`backward`, an optimizer that steps, its learning rate) and goes back through assignments, conditions and calls. Names
are looked up in live objects, so calls are followed into the functions that they reach.

What cannot be followed (no source, `exec`, made-up attribute names) is left out: the slice names what is certain, and
audits (`ring.audit`) see the effects of the rest.
"""

from __future__ import annotations

import ast
import contextlib
import dataclasses
import types
from collections.abc import Iterable, Mapping, Sequence
from types import FrameType
from typing import Any, Literal

import torch

from reknit.runtime import log
from reknit.worker.process.failure import one_line

from . import resolve_objects, step_loop
from .expression_flow import TRAINERS, Expressions, Live, any_of, become
from .name_lookup import STEP, Key, Scope
from .resolve_objects import UNKNOWN, Variable
from .step_loop import Loop, Unread

_log = log.get("script")
_ROUNDS = 5


@dataclasses.dataclass(frozen=True, slots=True)
class Slice:
    """Variables whose values steer the training from some place in the loop on, in the order of their paths.

    Attributes:
        counters: names that `enumerate` or `zip` gives along with the steps, and iterators that `next` takes from: a
            worker that comes later begins anew.
        gathered: what is gathered in the loop over the micro-batches and used after it: something else on each worker.
        changed: paths of what is changed outside of the loop over the micro-batches, and only there.
    """

    before_step: tuple[Variable, ...] = ()  # where a step begins
    in_step: tuple[Variable, ...] = ()  # where its loop over the micro-batches begins
    counters: tuple[str, ...] = ()
    positions: tuple[str, ...] = ()  # names that they give along with the micro-batches: something else on each worker
    gathered: tuple[Variable, ...] = ()
    changed: frozenset[str] = frozenset()
    catches: bool = True  # errors of what trains may be caught; True if that is not known
    unread: str = ""  # why the script could not be looked through; empty if it was


@dataclasses.dataclass(frozen=True, slots=True)
class Outputs:
    """Variables that change from step to step and are needed later, if only to print or to save, as in `Slice`.

    Attributes:
        reads_batches: what comes after the loop over the micro-batches needs something that this loop has made: after
            each step, since it is made anew, only sometimes, or never.
    """

    before_step: tuple[Variable, ...] = ()
    in_step: tuple[Variable, ...] = ()
    reads_batches: Literal["always", "sometimes", "never"] = "sometimes"


def take(
    frame: FrameType,
    step: Any,
    roots: Mapping[str, Any],
    inner: Sequence[FrameType] = (),
    made_at: Mapping[int, int] = types.MappingProxyType({}),
) -> Slice:
    """Return what steers the training of a script; empty if its source does not tell.

    Args:
        frame: where it goes through its steps.
        step: the one that it was given, None before the first.
        roots: objects by a name that is the same in each process; `dataset` and `collate` make the micro-batches.
        inner: functions that are being run for the step.
        made_at: see `step_loop.around`.
    """
    try:
        loop, steps = step_loop.over_steps(frame, step)
        return Slicer(frame, roots, inner).steering(loop, steps, made_at)
    except Exception as error:  # noqa: BLE001 - scripts hold anything; nobody's training ends because it is odd
        _log.debug("the script was not looked through", exc_info=error)
        return Slice(unread=str(error) if isinstance(error, Unread) else one_line(error))


def take_outputs(frame: FrameType, step: Any, roots: Mapping[str, Any], inner: Sequence[FrameType] = ()) -> Outputs:
    """Return what else the script needs later: to print, to save, or after its last step; see `take`."""
    try:
        loop, steps = step_loop.over_steps(frame, step)
        return Slicer(frame, roots, inner, outputs=True).outputs(loop, steps)
    except Exception as error:  # noqa: BLE001 - likewise
        _log.debug("what the script needs after its steps is not known", exc_info=error)
        return Outputs()


@dataclasses.dataclass(frozen=True, slots=True)
class Flow:
    """Where statements lead to.

    Attributes:
        ends, again, out: what is live after a `return`, a `continue`, a `break`.
    """

    ends: frozenset[Key] = frozenset()
    again: frozenset[Key] = frozenset()
    out: frozenset[Key] = frozenset()
    wanted: bool = False  # the function's value is used
    more: bool = False  # something that counts follows, which a jump would leave out


class Slicer(Expressions):
    """One slice: the statements, and the loops over steps and micro-batches; see `Expressions`."""

    def __init__(
        self, frame: FrameType, roots: Mapping[str, Any], inner: Sequence[FrameType] = (), *, outputs: bool = False
    ) -> None:
        super().__init__((frame, *inner), roots, outputs=outputs)
        self._roots = roots
        self._in_step: Live = set()
        self._after_batches: Live = set()
        self._counters: dict[str, None] = {}
        self._positions: dict[str, None] = {}
        self._catches = False

    def steering(self, loop: Loop, steps: Iterable[str], made_at: Mapping[int, int]) -> Slice:
        """What the training depends on."""
        live = self._through_steps(loop, steps, set())
        for frame, outer in step_loop.around(self._frames[0], loop, made_at):
            self._counters |= self._steers_around(outer, loop, frame, live)
        self._counters |= self._taken_from(live)
        between = self.changed["step"] | self.changed["sometimes"]
        return Slice(
            self._found(live),
            self._found(self._in_step),
            tuple(self._counters),
            tuple(self._positions),
            self._found(self.changed["gathered"] & self._read_outside),
            frozenset(one.path for one in self._found(between - self.changed["batch"])),
            catches=self._catches,
        )

    def outputs(self, loop: Loop, steps: Iterable[str]) -> Outputs:
        """What anything depends on that the script does in later steps, or after the last."""
        live: Live = set()
        for frame in reversed(list(resolve_objects.of_the_script(self._frames[0]))):
            rest = step_loop.following(frame.f_code, frame.f_lineno, loop)
            after = frozenset(live)
            self._block(rest, live, Scope(frame.f_code, frame.f_globals, frame), Flow(after, after, after, wanted=True))
        for changed in self.changed.values():
            changed.clear()
        live = self._through_steps(loop, steps, live)
        # (what a library's method does to a network is not seen: `average.update_parameters(model)`)
        networks = {key for key, one in self.names.variables.items() if isinstance(one.get(), torch.nn.Module)}
        between, batch = self.changed["step"] | self.changed["sometimes"] | networks, self.changed["batch"]
        read = self._after_batches & self._read_outside & batch
        return Outputs(
            self._found(live & between - batch),
            self._found(self._in_step & between - batch),
            "always" if read & self.changed["step"] else "sometimes" if read else "never",
        )

    def _through_steps(self, loop: Loop, steps: Iterable[str], live: Live) -> Live:
        """Go back from the end of the loop over the steps to where a step begins."""
        frame, out = self._frames[0], frozenset(live)
        scope = Scope(frame.f_code, frame.f_globals, frame, known=dict.fromkeys(steps, STEP))
        for _ in range(_ROUNDS):
            before = set(live)
            self._block(loop.body, live, scope, Flow(ends=out, again=frozenset(live), out=out))
            self._counters |= self._numbered(loop, live, scope)
            for target in [loop.target] if isinstance(loop, ast.For) else map(ast.Name, steps):
                self._assign(target, live, scope)
            live |= before
            if live == before:
                break
        return live

    def _steers_around(self, outer: Loop, loop: ast.stmt, frame: FrameType, live: Live) -> dict[str, None]:
        """What a loop around that over the steps goes along with, if it steers: who comes later begins it anew."""
        scope = Scope(frame.f_code, frame.f_globals, frame)
        line = loop.lineno if frame is self._frames[0] else frame.f_lineno
        beside = [node for node in outer.body if not step_loop.is_at(node, line)]
        target = ast.walk(outer.target) if isinstance(outer, ast.For) else ()
        names = [node.id for node in target if isinstance(node, ast.Name)]
        live = live | self._given_to(frame, scope, live)
        steers = any(self.names.key(ast.Name(name), scope) in live for name in names)
        steers |= self._block(beside, live, scope, Flow())
        return dict.fromkeys(names or [f"the loop in line {outer.lineno}"]) if steers else {}

    def _given_to(self, frame: FrameType, scope: Scope, live: Live) -> Live:
        """What the function that goes through the steps was given by its caller, as far as it steers."""
        code, found = self._frames[0].f_code, set[Key]()
        names = [name for name in code.co_varnames[: code.co_argcount] if name != "self"]
        for call in resolve_objects.calls(frame.f_code, frame.f_lineno) if self._frames[0].f_back is frame else ():
            for name, part in [*zip(names, call.args, strict=False), *((k.arg, k.value) for k in call.keywords)]:
                self._read(part, found, scope, wanted=(id(self._frames[0]), name or "") in live)
        return found

    def _numbered(self, loop: Loop, live: Live, scope: Scope) -> dict[str, None]:
        """What `enumerate` and `zip` give beside a step or a micro-batch, as far as it steers."""
        match loop:
            case ast.For(target=ast.Tuple(elts=parts), iter=ast.Call(func=function, args=args)):
                called = self.names.value(function, scope)
                beside = parts[:1] if called is enumerate else []
                if called is zip:
                    beside = [part for part, arg in zip(parts, args, strict=False) if not self._is_step(arg, scope)]
                names = [node.id for part in beside for node in ast.walk(part) if isinstance(node, ast.Name)]
                return {
                    name: None
                    for name in names
                    if self.names.key(ast.Name(name), scope) in live and scope.known.get(name) is not STEP
                }
        return {}

    def _taken_from(self, live: Live) -> dict[str, None]:
        """Iterators that are made before this place, and gone on with after it: nobody can be given their position."""
        return {name: None for holder, name in sorted(self._advanced & live, key=lambda key: key[1])}

    def _found(self, live: Live) -> tuple[Variable, ...]:
        variables = (self.names.variables[key] for key in live if key in self.names.variables)
        found = {one.path: one for one in variables if not _is_state(one)}
        return tuple(found[path] for path in sorted(found))

    # ------------------------------------------------------------------------------------------------- statements

    def _function(self, body: Sequence[ast.stmt], live: Live, scope: Scope, *, wanted: bool) -> bool:
        return self._block(body, live, scope, Flow(ends=frozenset(live), wanted=wanted))

    def _block(self, body: Sequence[ast.stmt], live: Live, scope: Scope, flow: Flow) -> bool:
        counts = False
        for statement in reversed(body):
            counts |= self._statement(statement, live, scope, dataclasses.replace(flow, more=flow.more or counts))
        return counts

    def _statement(self, node: ast.stmt, live: Live, scope: Scope, flow: Flow) -> bool:  # noqa: C901, PLR0911, PLR0912 - a kind each
        self._visit()
        match node:
            case ast.Assign(targets=[ast.Tuple(elts=names)], value=ast.Tuple(elts=values)) if len(names) == len(values):
                hits = [self._assign(name, live, scope) for name in names]
                return any_of(self._read(v, live, scope, hit) or hit for v, hit in zip(values, hits, strict=True))
            case ast.Assign(targets=[ast.Name(id=name) as target]) if scope.known.get(name) is STEP:
                self._assign(target, live, scope)  # `step = next(steps)`
            case ast.Assign(targets=targets, value=value):
                hit = any_of(self._assign(target, live, scope) for target in targets)
                return self._read(value, live, scope, hit) or hit
            case ast.AnnAssign(target=target, value=ast.expr() as value):
                hit = self._assign(target, live, scope)
                return self._read(value, live, scope, hit) or hit
            case ast.AugAssign(target=target, value=value):
                self._note_change(self.names.key(target, scope), in_place=True)
                hit = self._assign(target, live, scope)
                if hit:
                    self._read(target, live, scope, wanted=True)
                return self._read(value, live, scope, hit) or hit
            case ast.Expr(value=value):
                return self._read(value, live, scope, wanted=False)
            case ast.Return(value=value):
                become(live, flow.ends)
                return self._read(value, live, scope, flow.wanted) or (flow.wanted and value is not None)
            case ast.Continue():
                become(live, flow.again)
            case ast.Break():
                become(live, flow.out)
            case ast.If(test=test, body=body, orelse=orelse):
                return self._choice(test, [body, orelse], live, scope, flow)
            case ast.Match(subject=subject, cases=cases):
                return self._choice(subject, [*(case.body for case in cases), []], live, scope, flow)
            case ast.For() | ast.While():
                return self._loop(node, live, scope, flow)
            case ast.With(items=items, body=body):
                by_hand = any(self._is_no_grad(item.context_expr, scope) for item in items)
                self._by_hand += by_hand
                counts = self._block(body, live, scope, flow)
                self._by_hand -= by_hand
                for item in items:
                    called = item.context_expr.func if isinstance(item.context_expr, ast.Call) else None
                    self._catches |= (
                        counts and called is not None and self.names.value(called, scope) is contextlib.suppress
                    )
                    if item.optional_vars is not None:
                        self._assign(item.optional_vars, live, scope)
                    counts |= self._read(item.context_expr, live, scope, counts)
                return counts
            case ast.Try(body=body, handlers=handlers, orelse=orelse, finalbody=finalbody):
                counts = self._block(finalbody, live, scope, flow)
                ways = [set(live) for _ in handlers]
                for handler, way in zip(handlers, ways, strict=True):
                    counts |= self._block(handler.body, way, scope, flow)
                inside = self._block([*body, *orelse], live, scope, flow)
                self._catches |= inside and any(not isinstance(one.body[-1], ast.Raise) for one in handlers)
                counts |= inside
                live.update(*ways)
                return counts
            case ast.Assert() | ast.Raise() | ast.Delete():
                parts = [part for part in ast.iter_child_nodes(node) if isinstance(part, ast.expr)]
                return any_of(self._read(part, live, scope, wanted=False) for part in parts)
        return False

    def _choice(self, test: ast.expr, ways: Sequence[list[ast.stmt]], live: Live, scope: Scope, flow: Flow) -> bool:
        """What decides on one of several ways counts if any of them does, or leaves out something that does."""
        before, always = [set(live) for _ in ways], self._always
        self._always = False
        counts = any_of(self._block(way, one, scope, flow) for way, one in zip(ways, before, strict=True))
        self._always = always
        counts |= flow.more and any(_leaves(way) for way in ways)
        become(live, set().union(*before))
        return self._read(test, live, scope, counts) or counts

    def _loop(self, node: Loop, live: Live, scope: Scope, flow: Flow) -> bool:
        after, counts = frozenset(live), False
        if isinstance(node, ast.For) and isinstance(node.target, ast.Name):
            each = self.names.each(self.names.value(node.iter, scope))
            if each is not UNKNOWN:
                scope.known[node.target.id] = each
        batches = isinstance(node, ast.For) and self._is_step(node.iter, scope)
        advanced, self._advanced = self._advanced, set() if batches else self._advanced
        around, self._in_batches = self._in_batches, self._in_batches or batches
        self._after_batches |= after if batches else set()
        for _ in range(_ROUNDS):
            before = set(live)
            inside = dataclasses.replace(flow, again=frozenset(live), out=after, more=counts)
            counts |= self._block(node.body, live, scope, inside)
            if isinstance(node, ast.For):
                self._positions |= self._numbered(node, live, scope) if batches else {}
                self._assign(node.target, live, scope)
            if batches and counts:
                self._make_batch(live)
            live |= before
            if live == before:
                break
        self._in_batches = around
        if batches:
            self._positions |= self._taken_from(live)
            self._advanced |= advanced
        if batches and counts:
            self._in_step |= live
        self._read(node.iter if isinstance(node, ast.For) else node.test, live, scope, counts)
        return counts

    def _is_step(self, node: ast.expr, scope: Scope) -> bool:
        """True for the step, and for what goes through it: `enumerate(step)`."""
        return any(isinstance(part, ast.Name) and self.names.value(part, scope) is STEP for part in ast.walk(node))

    def _make_batch(self, live: Live) -> None:
        """A micro-batch is made: what samples depend on steers as well."""
        nowhere = Scope(self._frames[0].f_code, {})
        for function, me in resolve_objects.functions(self._roots.get("collate") or UNKNOWN):
            self._call(function, me, ast.Call(ast.Name("collate"), [], []), live, nowhere, wanted=True)
        for function, me in resolve_objects.makers(self._roots.get("dataset")):
            self._call(function, me, ast.Call(ast.Name("dataset"), [], []), live, nowhere, wanted=True)


def _is_state(variable: Variable) -> bool:
    """True for what torch keeps: it is a part of the state, or none of the script's business."""
    holder = variable.holder
    if isinstance(holder, torch.nn.Module):
        return variable.name in holder._parameters or variable.name in holder._buffers  # noqa: SLF001 - kept there
    return isinstance(holder, TRAINERS)


def _leaves(body: Iterable[ast.stmt]) -> bool:
    """True if a block can end what it is in: by `return`, or `continue` and `break` of a loop around it."""
    for node in body:
        match node:
            case ast.Return() | ast.Continue() | ast.Break():
                return True
            case ast.For() | ast.While():
                if any(isinstance(part, ast.Return) for part in ast.walk(node)):
                    return True
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                pass
            case _:
                inside = [part for part in ast.iter_child_nodes(node) if isinstance(part, ast.stmt)]
                inside += [s for part in getattr(node, "handlers", ()) for s in part.body]
                inside += [s for part in getattr(node, "cases", ()) for s in part.body]
                if _leaves(inside):
                    return True
    return False
