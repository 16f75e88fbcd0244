"""Where a script cuts out a process's shard of some data by its rank: found in its source, and marked. Pure.

    mine = files[rank::size]    becomes    mine = __reknit__.shard(files[rank::size], ID, ("rank",))
    first = rank * each         becomes    first = __reknit__.shard(rank * each, ID, ("rank",), "first")

What the same function makes of a shard is one, too. Whether `rank` is a process's and the value is data shows when it
is run: see `batches.rank_shards`.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator

from .find_batch_creation import STEERING

_RANK = re.compile(r"(\w*_)?rank(_id)?|process_index|gpu_id", re.IGNORECASE)
_CUTS = re.compile(
    r"a?range|i?slice|narrow|shard|skip|select|split_\w+|load(txt|_from_disk)?|memmap|fromfile|read\w*|glob"
)
"""Functions of libraries that give a part of the data when they are given a rank, or a file that is named by it."""
_NO_DATA = re.compile(r"device|gpu|cuda|map_location|seed|^([a-z]+_)?ranks?$|(^|_)(port|cores|cpus)$", re.IGNORECASE)
_OF_ALL = re.compile(r"len|\w*(gather|reduce|broadcast)\w*")
_NUMBERS = frozenset({"int", "min", "max", "sum", "str", "format", "join", "Path", "open", "round", "ceil", "floor"})


def mark(tree: ast.Module, name: str) -> None:
    """Mark them in a module; `name` is what its places are named by."""
    if any(_RANK.fullmatch(_name(part)) for part in ast.walk(tree)):
        _Marker(name).visit(tree)


class _Marker(ast.NodeTransformer):
    def __init__(self, name: str) -> None:
        self._name = name
        # variable -> the ranks that it is made of, as they are written
        self._numbers: dict[str, set[str]] = {}
        self._shards: dict[str, set[str]] = {}
        self._under: set[str] = set()  # of the loops and tests around

    def visit_FunctionDef(self, node: ast.FunctionDef) -> ast.AST:
        if node.name != "forward":
            _Marker(self._name).generic_visit(node)
        return node

    def visit_Assign(self, node: ast.Assign) -> ast.AST:
        match node:
            case ast.Assign(targets=[ast.Tuple(elts=names)], value=ast.Tuple(elts=values)) if len(names) == len(values):
                values[:] = map(self._assigned, names, values)
            case _:
                node.value = self._assigned(node.targets[0], node.value)
        return node

    def visit_AnnAssign(self, node: ast.AnnAssign) -> ast.AST:
        node.value = node.value and self._assigned(node.target, node.value)
        return node

    def visit_Return(self, node: ast.Return) -> ast.AST:
        if isinstance(node.value, ast.Tuple):
            node.value.elts = [self._marked(one, self._cut(one)) for one in node.value.elts]
        elif node.value is not None:
            node.value = self._marked(node.value, self._shard(node.value))
        return self.generic_visit(node)

    def visit_For(self, node: ast.For) -> ast.AST:
        return self._inside(node, self._shard(node.iter))

    def visit_If(self, node: ast.If) -> ast.AST:
        return self._inside(node, self._picks(node.test))

    def visit_Call(self, node: ast.Call) -> ast.AST:
        self.generic_visit(node)
        if _name(getattr(node.func, "value", node)) != STEERING:
            node.args = [self._marked(one, self._cut(one)) for one in node.args]
            for one in node.keywords:
                if not _NO_DATA.search(one.arg or ""):
                    one.value = self._marked(one.value, self._cut(one.value))
        if self._under and isinstance(node.func, ast.Attribute) and node.func.attr in {"append", "extend"}:
            self._shards[ast.unparse(node.func.value)] = self._under
            node.func.value = self._marked(node.func.value, self._under)
        return node

    def _inside(self, node: ast.stmt, ranks: set[str]) -> ast.AST:
        before, self._under = self._under, self._under | ranks
        self.generic_visit(node)
        self._under = before
        return node

    def _assigned(self, target: ast.expr, value: ast.expr) -> ast.expr:
        if _NO_DATA.search(_name(target)) and not isinstance(getattr(value, "slice", None), ast.Slice):
            return value
        name, shard, number = ast.unparse(target), self._shard(value), self._number([value])
        self._shards[name], self._numbers[name] = shard, number
        value = self.visit(value)
        if number and isinstance(target, ast.Name | ast.Attribute) and not shard:
            return self._marked(value, number, name)
        return self._marked(value, shard)

    def _number(self, nodes: Iterable[ast.AST]) -> set[str]:
        """The ranks that numbers, or names of files, are computed from."""
        found: set[str] = set()
        for node in nodes:
            if _RANK.fullmatch(_name(node)) and not getattr(node, "args", None):
                found.add(ast.unparse(node))
            elif isinstance(node, ast.Name | ast.Attribute):
                found |= self._numbers.get(ast.unparse(node), set())
            elif not isinstance(node, ast.Compare | ast.Call | ast.Lambda) or _name(node) in _NUMBERS:
                found |= self._number(_parts(node))
        return found

    def _picks(self, test: ast.expr) -> set[str]:
        """`i % size == rank`."""
        sides = [test.left, *test.comparators] if isinstance(test, ast.Compare) else []
        return set() if any(isinstance(one, ast.Constant) for one in sides) else self._number(sides)

    def _cut(self, node: ast.AST) -> set[str]:
        """The ranks by which this very expression cuts."""
        match node:
            case ast.Subscript(value=whole, slice=index) if not _NO_DATA.search(_name(whole)):
                return self._number([index])
            case ast.Call(func=function) if _CUTS.fullmatch(_name(node)):
                return self._number([*_parts(node), *_parts(function)])
            case ast.ListComp(generators=loops):
                return {rank for loop in loops for test in loop.ifs for rank in self._picks(test)}
        return set()

    def _shard(self, node: ast.AST) -> set[str]:
        """The ranks by which anything in it was cut."""
        if isinstance(node, ast.Call) and _OF_ALL.fullmatch(_name(node)):
            return set()
        known = self._shards.get(ast.unparse(node), ()) if isinstance(node, ast.Name | ast.Attribute) else ()
        return self._cut(node).union(known, *map(self._shard, _parts(node)))

    def _marked(self, node: ast.expr, ranks: set[str], *variable: str) -> ast.expr:
        if not ranks or isinstance(node, ast.Starred):
            return node
        texts = ast.Tuple([ast.Constant(one) for one in sorted(ranks)], ast.Load())
        args = [node, ast.Constant(f"{self._name}:{node.lineno}"), texts, *map(ast.Constant, variable)]
        call = ast.Call(ast.Attribute(ast.Name(STEERING, ast.Load()), "shard", ast.Load()), args, [])
        return ast.fix_missing_locations(ast.copy_location(call, node))


def _parts(node: ast.AST) -> Iterator[ast.AST]:
    """What its value is made of; a batch that is made for each process is made of nothing."""
    if isinstance(node, ast.Call) and _name(node) in {"draw", "current", "ahead"}:
        return iter(())
    parts = ast.iter_child_nodes(node)
    return (
        one
        for one in parts
        if not (isinstance(one, ast.keyword) and _NO_DATA.search(one.arg or "") and one.arg != "rank")
    )


def _name(node: ast.AST) -> str:
    node = node.func if isinstance(node, ast.Call) else node
    return node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else ""
