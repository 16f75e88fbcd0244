"""Loops that compute something of each batch and gather it, cut in two so that workers can share the first part. Pure.

                                            def compute(batch):
                                                x, y = batch
                                                out = model(x)
                                                return [(out, y)]
    for x, y in tests:                      for computed, value in __reknit__.shares(tests, compute, lambda: [model]):
        out = model(x)                          if computed:
        out, y = acc.gather((out, y))               out, y = acc.gather(value[0])
        right += (out == y).sum()                   right += (out == y).sum()
                                                else:
                                                    x, y = value
                                                    … as it was …

Only where the source shows that nothing passes from the first part to the second but what is gathered, and nothing
from one batch to the first part of the next. What the names stand for is looked at when the loop begins.
"""

from __future__ import annotations

import ast
import copy
import itertools
from collections.abc import Iterable, Iterator

from .find_batch_creation import STEERING

_GATHERS = frozenset({"gather", "gather_for_metrics"})
_COMPUTE, _COMPUTED, _VALUE = "__reknit_compute__", "__reknit_computed__", "__reknit_value__"
_NEVER = (
    *(ast.Break, ast.Return, ast.Yield, ast.YieldFrom, ast.Await, ast.NamedExpr, ast.Lambda, ast.Delete, ast.For),
    *(ast.Global, ast.Nonlocal, ast.FunctionDef, ast.ClassDef, ast.Try, ast.While, ast.Import, ast.ImportFrom),
)
_LIBRARIES = frozenset({"torch", "F", "np", "len", "int", "float"})
"""Both parts may use them."""


class _Entangled(Exception):
    """The loop cannot be cut."""


def split(tree: ast.Module) -> None:
    """Cut each such loop of a module."""
    _Splitter().visit(tree)


class _Splitter(ast.NodeTransformer):
    def visit_For(self, node: ast.For) -> ast.AST | list[ast.stmt]:
        self.generic_visit(node)
        if not any(_gathers(one) for one in node.body) or any(isinstance(one, _NEVER) for one in _walk(node.body)):
            return node
        try:
            return _split(copy.deepcopy(node))
        except _Entangled:
            return node


def _split(loop: ast.For) -> list[ast.stmt]:
    batch, loader = _batch_and_loader(loop)
    head = copy.deepcopy(list(itertools.takewhile(lambda one: not _gathers(one), loop.body)))
    tail = copy.deepcopy(loop.body[len(head) :])
    changing = _names([loop.target, *loop.body], ast.Store)
    own = _assigned([ast.Assign([batch], ast.Constant(None)), *head], set(), changing)
    gathered, gatherers = _take_gathered(tail, own, changing)
    outer = sorted({path for one in (*head, *gathered) for path in _paths(one) if path.split(".")[0] not in changing})
    if {path.split(".")[0] for path in outer} & _names(tail, ast.Load) - gatherers - _LIBRARIES:
        raise _Entangled  # the second part may change what the first one uses
    text = f"""
def {_COMPUTE}({_VALUE}):
    {ast.unparse(batch)} = {_VALUE}
for {_COMPUTED}, {_VALUE} in {STEERING}.shares({ast.unparse(loader)}, {_COMPUTE}, lambda: [{", ".join(outer)}]):
    if not {_COMPUTED}:
        {ast.unparse(batch)} = {_VALUE}
"""
    compute, made = _parsed(text, loop)
    assert isinstance(compute, ast.FunctionDef)
    assert isinstance(made, ast.For)
    choice = made.body[0]
    assert isinstance(choice, ast.If)
    compute.body += [*head, ast.Return(ast.List(gathered, ast.Load()))]
    choice.body += loop.body
    choice.orelse, loop.body = tail, [choice]
    return [compute, _Replacer({batch: made.target, loader: made.iter}).visit(loop)]


def _batch_and_loader(loop: ast.For) -> tuple[ast.expr, ast.expr]:
    """The two, within `enumerate` and `tqdm`."""
    batch, loader = loop.target, loop.iter
    while isinstance(loader, ast.Call) and loader.args:
        name = ast.unparse(loader.func)
        if name == "enumerate" and isinstance(batch, ast.Tuple) and len(batch.elts) == 2:
            batch = batch.elts[1]
        elif name not in {"tqdm", "tqdm.tqdm"}:
            break
        loader = loader.args[0]
    return batch, loader


def _assigned(body: list[ast.stmt], own: set[str], changing: set[str]) -> set[str]:
    """Names that have a value of this batch after statements that do nothing else; `own`: those before."""
    for one in body:
        if isinstance(one, ast.Assign):
            _check(one.value, own, changing)
            if _names(one.targets, ast.Load):  # `outputs[n] = …`
                raise _Entangled
            own = own | _names(one.targets, ast.Store)
        elif isinstance(one, ast.Expr):
            _check(one.value, own, changing)
        elif isinstance(one, ast.With) and not any(item.optional_vars for item in one.items):
            own = _assigned([*(ast.Expr(item.context_expr) for item in one.items), *one.body], own, changing)
        elif isinstance(one, ast.If):
            _check(one.test, own, changing)
            own, otherwise = _assigned(one.body, own, changing), _assigned(one.orelse, own, changing)
            if own != otherwise:
                raise _Entangled
        else:
            raise _Entangled
    return own


def _check(value: ast.expr, own: set[str], changing: set[str]) -> None:
    """The value depends on no other batch, and nothing is changed in place for it."""
    if _free(value) & changing - own:
        raise _Entangled
    for part in ast.walk(value):
        name = part.attr if isinstance(part, ast.Attribute) else part.arg if isinstance(part, ast.keyword) else ""
        if name and (name.endswith("_") or name in {"out", "backward", "save"}):
            raise _Entangled


def _take_gathered(tail: list[ast.stmt], own: set[str], changing: set[str]) -> tuple[list[ast.expr], set[str]]:
    """Put `value[n]` in the place of what is gathered; returns that, and the names of what gathers it."""
    gathered: list[ast.expr] = []
    gatherers: set[str] = set()
    for one in tail:
        for call in _gathers(one):
            _check(call.args[0], own, changing)
            gatherers |= _free(call.func)
            gathered.append(call.args[0])
            call.args[0] = ast.Subscript(ast.Name(_VALUE, ast.Load()), ast.Constant(len(gathered) - 1), ast.Load())
        if _free(one) & own or (not isinstance(one, ast.Assign) and _names([one], ast.Store) & own):
            raise _Entangled
        own = own - _names(one.targets, ast.Store) if isinstance(one, ast.Assign) else own
    return gathered, gatherers


def _gathers(statement: ast.stmt) -> list[ast.Call]:
    """Those that are made whenever the statement is run."""
    parts = list(ast.walk(statement))
    if any(isinstance(part, ast.stmt | ast.IfExp | ast.BoolOp | ast.comprehension) for part in parts[1:]):
        return []
    calls = [part for part in parts if isinstance(part, ast.Call) and len(part.args) == 1 and not part.keywords]
    plain = [call for call in calls if not isinstance(call.args[0], ast.Starred)]
    return [call for call in plain if isinstance(call.func, ast.Attribute) and call.func.attr in _GATHERS]


def _paths(node: ast.AST) -> Iterator[str]:
    """`model`, `accelerator.device`: names with all attributes that are asked of them."""
    inner = node
    while isinstance(inner, ast.Attribute):
        inner = inner.value
    if isinstance(inner, ast.Name):
        yield ast.unparse(node)
    else:
        for child in ast.iter_child_nodes(inner):
            yield from _paths(child)


def _free(node: ast.AST) -> set[str]:
    """Names that are read, but for a comprehension's own."""
    if isinstance(node, ast.Name):
        return {node.id} if isinstance(node.ctx, ast.Load) else set()
    found = {name for child in ast.iter_child_nodes(node) for name in _free(child)}
    if isinstance(node, ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp):
        return found - _names([one.target for one in node.generators], ast.Store) | _free(node.generators[0].iter)
    return found


def _names(nodes: Iterable[ast.AST], use: type[ast.expr_context]) -> set[str]:
    return {part.id for part in _walk(nodes) if isinstance(part, ast.Name) and isinstance(part.ctx, use)}


def _walk(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    return itertools.chain.from_iterable(map(ast.walk, nodes))


def _parsed(text: str, at: ast.stmt) -> list[ast.stmt]:
    body = ast.parse(text).body
    for part in _walk(body):
        ast.copy_location(part, at)
    return body


class _Replacer(ast.NodeTransformer):
    def __init__(self, new: dict[ast.AST, ast.AST]) -> None:
        self._new = new

    def generic_visit(self, node: ast.AST) -> ast.AST:
        return self._new.get(node) or super().generic_visit(node)
