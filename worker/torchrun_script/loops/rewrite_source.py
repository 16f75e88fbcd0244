"""The script's source, compiled so that its loops can be steered; line numbers stay what they are. Pure.

    for T in ITER: BODY     becomes     for T in __reknit__.loop(ITER, ID):
                                            try: BODY
                                            except __reknit__.Continue:
                                                if not __reknit__.arrived(ID): raise

A `while` loop gets the same `try`, and says `__reknit__.round(ID)` first. So whoever is called from a loop's body can
go on with the next round of any loop around it: see `loop_steering`. A `try` in which nothing is raised takes no time.

    int(os.environ["RANK"])             becomes     __reknit__.rank(int(os.environ["RANK"]), "RANK")
    def f(…): …                         becomes     @__reknit__.function
                                                    def f(…): …
    if TEST: BODY                       becomes     if TEST:
                                                        try: BODY
                                                        except Exception:
                                                            if not __reknit__.stands_in(): raise
                                                    (after `__reknit__.changes()` if BODY changes variables)

The last one only where TEST asks for a rank: see `ranks`. If BODY makes something and stands in no loop, it gets

                                        else:
                                            @__reknit__.zero_makes(VARIABLES)
                                            def later(): nonlocal …; if TEST: BODY

so that whoever stands in for process 0 has its writers and savers, too. An average of the weights that process 0 alone
would keep is kept by all, as it would be lost with that one: `ema = ModelEMA(model) if rank == 0 else None`.
"""

from __future__ import annotations

import ast
import copy
import dataclasses
import re
import sys
from types import CodeType

from . import find_batch_creation, find_rank_shards, find_rank_zero_work, gathering_loops, inline_evaluation, loop_exit
from .find_batch_creation import STEERING

_RANKS = frozenset({"RANK", "LOCAL_RANK"})
_ASKS = re.compile(r"rank|gpu|main|master|primary|chief|lead|zero", re.IGNORECASE)
"""Names in a test that may ask for a rank; a guess too many costs nothing."""
_SAYS = re.compile(r"print|log|info|warn|debug|write|save|add_|display|set_|flush|close|barrier|refresh")
"""In the name of what is called: it tells or stores something, and changes nothing."""
_AVERAGE = re.compile(r"^ema(?![a-z])|\.ema(?![a-z])|model_ema|EMA|Ema(?![a-z])|MovingAverage|AveragedModel")
"""Names of averages of the weights."""
_PREPARES = re.compile(r"mkdir|makedirs|copy|dump|init|login|watch|seek|truncate|append|update|define|configure")
"""In the name of what is called: it may be done a second time, by another process."""
_FILLS = frozenset({"append", "extend", "insert", "add", "update"})
"""What puts something into a table or a list of the script's."""
_COMPILES = re.compile(r"jit|compile|triton|numba|kernel")
"""In a decorator: it wants the function itself."""
_Function = ast.FunctionDef | ast.AsyncFunctionDef
_LATER = "__reknit_later__"
_NOT_LATER = (
    *(ast.For, ast.While, ast.AsyncFor, ast.Return, ast.Yield, ast.YieldFrom, ast.Await, ast.AnnAssign, ast.Delete),
    *(ast.Global, ast.Nonlocal, ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.AugAssign),
)
"""What process 0 does once, or what cannot stand in a function of its own."""


@dataclasses.dataclass(frozen=True, slots=True)
class LoopPlace:
    """A loop in the script's source.

    Attributes:
        id: `train.py:112`; the same in each process.
        owner: first line of the function that it stands in, decorators included; 0: the module.
        first, last: its lines.
        repeats: a `while`.
    """

    id: str
    owner: int
    first: int
    last: int
    repeats: bool


def rewrite(text: str | bytes, file: str, name: str) -> tuple[CodeType, tuple[LoopPlace, ...]]:
    """Compile a module of the script's.

    Args:
        text: its source.
        file: where it lies, for tracebacks.
        name: what its loops are named by.

    Raises:
        SyntaxError: as `compile` does.
    """
    tree = ast.parse(text, file)
    find_batch_creation.mark(tree, name)
    gathering_loops.split(tree)
    ast.fix_missing_locations(tree)
    inline_evaluation.put_in_functions(tree)
    find_rank_shards.mark(tree, name)
    rewriter = _Rewriter(name)
    ast.fix_missing_locations(rewriter.visit(tree))
    find_rank_zero_work.mark(tree, name)
    return compile(tree, file, "exec", dont_inherit=True), tuple(rewriter.loops)


class _Rewriter(ast.NodeTransformer):
    def __init__(self, name: str) -> None:
        self._name = name
        self._owner = 0
        self._scope: ast.AST | None = None  # None: the module
        self._loops_around = 0
        self._taken: set[str] = set()
        self._zeros: set[str] = set()  # variables that process 0 alone may have made
        self.loops: list[LoopPlace] = []

    # ------------------------------------------------------------------------------------------------- functions

    def _inside(self, node: _Function | ast.ClassDef) -> None:
        before = self._owner, self._scope, self._loops_around
        self._owner = min([node.lineno, *(one.lineno for one in node.decorator_list)])
        self._scope, self._loops_around = node, 0
        self.generic_visit(node)
        self._owner, self._scope, self._loops_around = before

    def visit_ClassDef(self, node: ast.ClassDef) -> ast.AST:
        self._inside(node)
        return node

    def visit_AsyncFunctionDef(self, node: ast.AsyncFunctionDef) -> ast.AST:
        self._inside(node)
        return node

    def visit_FunctionDef(self, node: ast.FunctionDef) -> ast.AST:
        self._inside(node)
        if _may_measure(node):
            wrap = ast.copy_location(_steering("function"), node)
            node.decorator_list.append(wrap)
        return node

    # ----------------------------------------------------------------------------------------------------- loops

    def visit_For(self, node: ast.For) -> ast.AST:
        yields = any(isinstance(part, ast.Yield) for part in ast.walk(node))
        if not _calls(node.body) and not yields:  # nothing in there could ask for another round
            self.generic_visit(node)
            return node
        place = self._place(node, repeats=False)
        self._visit_body(node)
        node.iter = ast.copy_location(_call("loop", node.iter, ast.Constant(place.id)), node.iter)
        node.body = [_guarded(node.body, place.id, node)]
        return self._with_exit(node, place)

    def visit_While(self, node: ast.While) -> ast.AST:
        if not _calls(node.body):
            self.generic_visit(node)
            return node
        place = self._place(node, repeats=True)
        self._visit_body(node)
        begin = ast.copy_location(ast.Expr(_call("round", ast.Constant(place.id))), node)
        node.body = [_guarded([begin, *node.body], place.id, node)]
        return self._with_exit(node, place)

    def _with_exit(self, node: ast.For | ast.While, place: LoopPlace) -> ast.AST:
        inner = self._loops_around or getattr(self._scope, "name", "") == "forward"
        return node if inner else loop_exit.reported(node, place.id)

    def _visit_body(self, node: ast.For | ast.While) -> None:
        self._loops_around += 1
        self.generic_visit(node)
        self._loops_around -= 1

    def _place(self, node: ast.For | ast.While, *, repeats: bool) -> LoopPlace:
        id_ = f"{self._name}:{node.lineno}"
        while id_ in self._taken:  # two in one line
            id_ += "'"
        self._taken.add(id_)
        place = LoopPlace(id_, self._owner, node.lineno, node.end_lineno or node.lineno, repeats)
        self.loops.append(place)
        return place

    # ----------------------------------------------------------------------------------------------------- ranks

    def visit_Call(self, node: ast.Call) -> ast.AST:
        self.generic_visit(node)
        if isinstance(node.func, ast.Name) and node.func.id == "int" and len(node.args) == 1:
            names = {part.value for part in ast.walk(node.args[0]) if isinstance(part, ast.Constant)}
            named = sorted(names & _RANKS, key=str)
            if named:
                return ast.copy_location(_call("rank", node, ast.Constant(named[0])), node)
        return node

    def visit_Compare(self, node: ast.Compare) -> ast.AST:
        """`rank in {-1, 0}`: a set asks for the number's hash first, and a rank is whoever it is now."""
        self.generic_visit(node)
        if _asks_for_rank(node.left):
            for place, one in enumerate(node.comparators):
                if isinstance(one, ast.Set):
                    node.comparators[place] = ast.copy_location(ast.Tuple(one.elts, ast.Load()), one)
        return node

    def visit_Assign(self, node: ast.Assign) -> ast.AST:
        one, target = node.value, ast.unparse(node.targets[0])
        if isinstance(one, ast.IfExp) and _asks_for_rank(one.test):
            if _is_average(one.body, target):
                node.value = one.body
            elif not self._loops_around:  # so that it is known what process 0 makes
                make, leave = (ast.copy_location(ast.Assign(node.targets, one), node) for one in (one.body, one.orelse))
                return self.visit_If(ast.copy_location(ast.If(one.test, [make], [leave]), node))
        self.generic_visit(node)
        return node

    def visit_If(self, node: ast.If) -> ast.AST:
        asks = _asks_for_rank(node.test)
        if asks:
            node.orelse += [copy.deepcopy(one) for one in node.body if _keeps_average(one)]
        self.generic_visit(node)
        later = self._later(node) if asks else []
        changes = asks and _changes(node.body)
        self._zeros |= _names_made(node.body) if later else set()
        made = ast.unparse(node.test).removesuffix(" is not None")  # `if saver is not None:`
        if made in self._zeros and not node.orelse and _saves_with(made, node.body):
            node.test = ast.copy_location(ast.BoolOp(ast.And(), [node.test, _call("may_save")]), node.test)
        if (asks or made in self._zeros) and _calls(node.body):
            names = [] if asks else [ast.Constant(made)]
            handler = ast.ExceptHandler(ast.Name("Exception", ast.Load()), None, [_unless("stands_in", *names)])
            node.body = [_placed(ast.Try(node.body, [handler], [], []), node)]
        if changes:
            node.body.insert(0, ast.copy_location(ast.Expr(_call("changes")), node))
        node.orelse += later
        return node

    def _later(self, node: ast.If) -> list[ast.stmt]:
        """What process 0 makes here, for whoever stands in for it."""
        if self._loops_around or isinstance(self._scope, ast.ClassDef) or not _can_be_made_later(node):
            return []
        names = _names_made(node.body)
        shared = (
            {name for part in ast.walk(self._scope) if isinstance(part, ast.Global) for name in part.names}
            if (self._scope)
            else names
        )
        kinds = ((ast.Global, sorted(names & shared)), (ast.Nonlocal, sorted(names - shared)))
        body: list[ast.stmt] = [kind(of) for kind, of in kinds if of]
        body.append(ast.If(copy.deepcopy(node.test), copy.deepcopy(node.body), []))
        nothing = ast.arguments([], [], None, [], [], None, [])
        makes = _call("zero_makes", *(ast.Constant(name) for name in sorted(names | _others_made(node.body))))
        made = ast.FunctionDef(_LATER, nothing, body, [makes], None)
        if sys.version_info >= (3, 12):
            made.type_params = []
        forget = ast.Delete([ast.Name(_LATER, ast.Del())])
        for one in (made, forget):
            ast.copy_location(one, node)
        return [made, forget]


def _saves_with(name: str, body: list[ast.stmt]) -> bool:
    """True if this calls `name.save…()`, and besides only what tells or stores something."""
    values = [one.value for one in body if isinstance(one, ast.Expr | ast.Assign)]
    called = [ast.unparse(one.func) for one in values if isinstance(one, ast.Call)]
    stores = len(values) == len(body) and all(_SAYS.search(one) and "barrier" not in one for one in called)
    return stores and any(one.startswith(f"{name}.save") for one in called)


def _can_be_made_later(node: ast.If) -> bool:
    """True if what stands there makes something, and does nothing that another process had better not do again."""
    if any(isinstance(part, ast.NamedExpr) for part in ast.walk(node.test)):
        return False
    makes = False
    for part in (part for one in node.body for part in ast.walk(one)):
        if isinstance(part, _NOT_LATER):
            return False
        makes = makes or isinstance(part, ast.Assign | ast.Import | ast.ImportFrom)
        if isinstance(part, ast.Expr) and isinstance(part.value, ast.Call):
            name = ast.unparse(part.value.func).rpartition(".")[2]
            if not _SAYS.search(name) and not _PREPARES.search(name):
                return False
            makes = makes or name in _FILLS
    return makes


def _names_made(body: list[ast.stmt]) -> set[str]:
    """Variables of the function around, or of the module, that have a value after this."""
    names: set[str] = set()
    todo: list[ast.AST] = list(body)
    while todo:
        part = todo.pop()
        if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Store):
            names.add(part.id)
        elif isinstance(part, ast.Import | ast.ImportFrom):
            names |= {one.asname or one.name.partition(".")[0] for one in part.names}
        if not isinstance(part, ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp | ast.Lambda):
            todo += ast.iter_child_nodes(part)
    return names


def _others_made(body: list[ast.stmt]) -> set[str]:
    """`self.writer`, where that has a value after this, and lists and tables that something is put into."""
    found = set()
    for part in (part for one in body for part in ast.walk(one)):
        if isinstance(part, ast.Attribute) and isinstance(part.ctx, ast.Store) and isinstance(part.value, ast.Name):
            found.add(f"{part.value.id}.{part.attr}")
        elif isinstance(part, ast.Call) and isinstance(part.func, ast.Attribute) and part.func.attr in _FILLS:
            filled = part.func.value
            if isinstance(filled, ast.Name) or (
                isinstance(filled, ast.Attribute) and isinstance(filled.value, ast.Name)
            ):
                found.add(ast.unparse(filled))
    return found


def _guarded(body: list[ast.stmt], id_: str, at: ast.stmt) -> ast.stmt:
    handler = ast.ExceptHandler(_steering("Continue"), None, [_unless("arrived", ast.Constant(id_))])
    return _placed(ast.Try(body, [handler], [], []), at)


def _placed(node: ast.Try, at: ast.stmt) -> ast.stmt:
    """What is added stands in the first line of the statement that it belongs to."""
    for part in (node, *ast.walk(node.handlers[0])):
        if isinstance(part, ast.stmt | ast.expr | ast.ExceptHandler):
            ast.copy_location(part, at)
            part.end_lineno, part.end_col_offset = at.lineno, at.col_offset
    return node


def _unless(name: str, *args: ast.expr) -> ast.stmt:
    return ast.If(ast.UnaryOp(ast.Not(), _call(name, *args)), [ast.Raise(None, None)], [])


def _steering(name: str) -> ast.expr:
    return ast.Attribute(ast.Name(STEERING, ast.Load()), name, ast.Load())


def _call(name: str, *args: ast.expr) -> ast.expr:
    return ast.Call(_steering(name), list(args), [])


def _calls(body: list[ast.stmt]) -> bool:
    return any(isinstance(part, ast.Call) for one in body for part in ast.walk(one))


def _keeps_average(one: ast.stmt) -> bool:
    """True for a statement that makes or updates an average of the weights."""
    if isinstance(one, ast.Assign):
        return _is_average(one.value, ast.unparse(one.targets[0]))
    if not isinstance(one, ast.Expr) or not isinstance(one.value, ast.Call):
        return False
    of, _, name = ast.unparse(one.value.func).rpartition(".")
    return name.startswith("update") and _AVERAGE.search(of) is not None


def _is_average(value: ast.AST, target: str = "") -> bool:
    """True for a call that makes one: known by its class, or by the variable that is to hold it."""
    if not isinstance(value, ast.Call):
        return False
    name = ast.unparse(value.func).rpartition(".")[2]
    makes = name[:1].isupper() or name == "deepcopy"
    return _AVERAGE.search(name) is not None or (makes and _AVERAGE.search(target) is not None)


def _changes(body: list[ast.stmt]) -> bool:
    """True if something may be otherwise afterwards: variables, or what hangs on them."""
    for part in (part for one in body for part in ast.walk(one)):
        if isinstance(part, ast.Assign | ast.AugAssign | ast.AnnAssign | ast.NamedExpr):
            return True
        if isinstance(part, ast.Expr) and isinstance(part.value, ast.Call):
            called = part.value.func
            name = (
                called.attr if isinstance(called, ast.Attribute) else called.id if isinstance(called, ast.Name) else ""
            )
            if not _SAYS.search(name):
                return True
    return False


def _asks_for_rank(test: ast.expr) -> bool:
    for part in ast.walk(test):
        name = part.id if isinstance(part, ast.Name) else part.attr if isinstance(part, ast.Attribute) else ""
        if _ASKS.search(name) or (isinstance(part, ast.Constant) and part.value in _RANKS):
            return True
    return False


def _may_measure(node: ast.FunctionDef) -> bool:
    """True for a function that can be called once for each process: no generator, no part of a model or a dataset."""
    if node.name.startswith("__") or node.name == "forward" or not _calls(node.body):
        return False
    if any(_COMPILES.search(ast.unparse(one)) for one in node.decorator_list):
        return False
    todo: list[ast.AST] = list(node.body)
    while todo:
        part = todo.pop()
        if isinstance(part, ast.Yield | ast.YieldFrom):
            return False
        if not isinstance(part, _Function | ast.Lambda | ast.ClassDef):
            todo += ast.iter_child_nodes(part)
    return True
