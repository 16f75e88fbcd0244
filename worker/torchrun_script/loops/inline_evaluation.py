"""An evaluation that stands in a loop, or behind the one that trains, made a function of its own. Pure.

    for epoch in …:                     for epoch in …:
        for x, y in loader: …               for x, y in loader: …
        for x, y in tests: …                def evaluation_4():
        dist.all_reduce(correct)                global correct
                                                for x, y in tests: …
                                                dist.all_reduce(correct)
                                            evaluation_4()

For a function can be run once for each process (`each_rank`), and statements in a loop cannot. Its variables stay those
of the loop's function.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator

NAME = re.compile(r"evaluation_\d+")
"""Of such functions, by their lines."""
_SUMS_UP = re.compile(r"(all_?|grouped_all)?(reduce|gather)(_\w*)?|reduce_scatter\w*")
_TRAINS = re.compile(r"backward|step|zero_grad|unscale_|update|clip_grad\w*|train\w*|fit")
"""What is called in a training step, or does one."""
_METER = re.compile(r"\w*(meter|metric|loss|acc|top\d|bar|progress)\w*", re.IGNORECASE)
"""Its `update` is no training."""
_EVALUATES = re.compile(r"(\w*_)?(evaluate|evaluation|eval(?=_)|val|valid|validate|validation|test)(_\w+)?")
_NUMBERS = frozenset({"torch", "np", "numpy", "functools"})
"""They have functions that are called like collectives, and are none."""
_Function = ast.FunctionDef | ast.AsyncFunctionDef
_Inner = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef | ast.Lambda
_Own = ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp


def put_in_functions(tree: ast.Module) -> None:
    """Do so wherever there is one in a module's loops."""
    _Scope(None).block(tree.body, in_loop=False)


class _Scope:
    """Args: the function that the statements belong to, None for the module."""

    def __init__(self, owner: _Function | None) -> None:
        self._owner = owner
        stated = (
            [] if owner is None else [one for one in _parts(owner.body) if isinstance(one, ast.Global | ast.Nonlocal)]
        )
        self._global = {name for one in stated for name in one.names}

    def block(self, body: list[ast.stmt], *, in_loop: bool) -> None:
        """Look through a list of statements, and those inside of them."""
        trained = [place for place, one in enumerate(body) if isinstance(one, ast.For | ast.While) and _trains(one)]
        for first, end in reversed(list(_evaluations(body))):
            if in_loop or (trained and first > trained[0]):
                body[first:end] = self._function(body[first:end])
        for one in body:
            if isinstance(one, _Function):
                _Scope(one).block(one.body, in_loop=False)
            elif isinstance(one, ast.ClassDef):
                _Scope(None).block(one.body, in_loop=False)
            else:
                for inner in blocks(one):
                    self.block(inner, in_loop=in_loop or isinstance(one, ast.For | ast.While))

    def _function(self, body: list[ast.stmt]) -> list[ast.stmt]:
        at = body[0]
        bound = sorted(set(_bound(body)))
        outer = [name for name in bound if self._owner is None or name in self._global]
        inner = [name for name in bound if name not in outer]
        name = f"evaluation_{at.lineno}"
        stated: list[ast.stmt] = [ast.Global(outer)] if outer else []
        stated += [ast.Nonlocal(inner)] if inner else []
        nothing = ast.arguments([], [], None, [], [], None, [])
        made: list[ast.stmt] = [
            ast.FunctionDef(
                name, nothing, [*stated, *(_WithoutAnnotations().visit(one) for one in body)], [], None, None
            ),
            ast.Expr(ast.Call(ast.Name(name, ast.Load()), [], [])),
        ]
        if inner:  # they are variables of the function around only if something is assigned to them there
            targets: list[ast.expr] = [ast.Name(one, ast.Store()) for one in inner]
            made.insert(0, ast.If(ast.Constant(value=False), [ast.Assign(targets, ast.Constant(None))], []))
        for one in made:
            for part in ast.walk(one):
                if isinstance(part, ast.stmt | ast.expr) and not hasattr(part, "lineno"):
                    ast.copy_location(part, at)
        return made


class _WithoutAnnotations(ast.NodeTransformer):
    """A name that is `nonlocal` or `global` can't have one."""

    def visit_AnnAssign(self, node: ast.AnnAssign) -> ast.AST:
        made = ast.Pass() if node.value is None else ast.Assign([node.target], node.value)
        return ast.copy_location(made, node)

    def visit_ClassDef(self, node: ast.ClassDef) -> ast.AST:
        return node

    def visit_FunctionDef(self, node: ast.FunctionDef) -> ast.AST:
        return node


def _evaluations(body: list[ast.stmt]) -> Iterator[tuple[int, int]]:
    """Where they begin and end in a list of statements: what doesn't train, goes through batches, and sums up."""
    first = 0
    for place, one in enumerate([*body, None]):
        apart = isinstance(one, ast.If) and any(True for _ in _evaluations(one.body))  # one of its own, in there
        if one is not None and not apart and not _trains(one) and not leaves([one]):
            continue
        run = body[first:place]
        sums = [number for number, part in enumerate(run) if _sums_up(part)]
        if sums and any(isinstance(part, ast.For | ast.While) for part in _parts(run[: sums[-1] + 1])):
            yield first, first + sums[-1] + 1
        elif sums and (calls := [number for number in range(sums[-1]) if _is_summed_up(run[number], run[number:])]):
            yield first + calls[0], first + sums[-1] + 1
        first = place + 1


def _is_summed_up(one: ast.stmt, behind: list[ast.stmt]) -> bool:
    """True for `loss = validate(…)`, if the statements behind it sum up what it returns."""
    names = set(_bound([one])) if any(_EVALUATES.fullmatch(name) for name, _ in _called(_parts([one]))) else set()
    for other in behind:
        if any(isinstance(part, ast.Name) and part.id in names for part in ast.walk(other)):
            if _sums_up(other):
                return True
            names.update(_bound([other]))
    return False


def _trains(one: ast.stmt) -> bool:
    parts = list(_parts([one]))
    loops = any(isinstance(part, ast.For) for part in parts)
    measures = isinstance(one, ast.With) and any(
        name in {"no_grad", "inference_mode"} for name, _ in _called(_parts(one.items))
    )
    names = [
        name for name, of in _called(parts) if name != "update" or not (loops and (measures or _METER.fullmatch(of)))
    ]
    return any(map(_TRAINS.fullmatch, names)) or any(
        isinstance(part, ast.Attribute) and part.attr == "grad" for part in parts
    )


def _sums_up(one: ast.stmt) -> bool:
    return any(_SUMS_UP.fullmatch(name) and of not in _NUMBERS for name, of in _called(_parts([one])))


def _called(parts: Iterable[ast.AST]) -> Iterator[tuple[str, str]]:
    """Names of what is called, and of what it belongs to."""
    for part in parts:
        if isinstance(part, ast.Call) and isinstance(part.func, ast.Name):
            yield part.func.id, ""
        elif isinstance(part, ast.Call) and isinstance(part.func, ast.Attribute):
            of = part.func.value
            yield part.func.attr, of.id if isinstance(of, ast.Name) else ""


def leaves(body: Iterable[ast.AST], *, in_loop: bool = False) -> bool:
    """True if it may go on elsewhere than behind its last statement, or can't stand in a function."""
    for one in body:
        if isinstance(one, ast.Return | ast.Yield | ast.YieldFrom | ast.Await | ast.Global | ast.Nonlocal):
            return True
        if isinstance(one, ast.Break | ast.Continue) and not in_loop:
            return True
        if not isinstance(one, _Inner) and leaves(
            ast.iter_child_nodes(one), in_loop=in_loop or isinstance(one, ast.For | ast.While)
        ):
            return True
    return False


def blocks(one: ast.AST) -> Iterator[list[ast.stmt]]:
    """The lists of statements in it."""
    for field in ("body", "orelse", "finalbody"):
        inner = getattr(one, field, None)
        if isinstance(inner, list):
            yield inner
    for part in (*getattr(one, "handlers", ()), *getattr(one, "cases", ())):
        yield part.body


def _parts(body: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """All that belongs to the same function."""
    for one in body:
        yield one
        if not isinstance(one, _Inner):
            yield from _parts(ast.iter_child_nodes(one))


def _bound(body: Iterable[ast.AST]) -> Iterator[str]:
    """Names that get a value there."""
    for one in body:
        match one:
            case ast.Name(id=name, ctx=ast.Store() | ast.Del()) | ast.NamedExpr(target=ast.Name(id=name)):
                yield name
            case ast.Import(names=parts) | ast.ImportFrom(names=parts):
                yield from ((part.asname or part.name).partition(".")[0] for part in parts)
            case ast.ExceptHandler(name=str(name)) | ast.MatchAs(name=str(name)) | ast.MatchStar(name=str(name)):
                yield name
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                yield name
            case _:
                pass
        if not isinstance(one, _Inner | _Own):
            yield from _bound(ast.iter_child_nodes(one))
