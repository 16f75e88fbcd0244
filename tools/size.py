"""Prints the size of the package. Run it in the root of the repository.

A token is a name, a keyword, an operator or a literal. Docstrings, comments, imports, type
annotations, brackets and commas are not counted, so neither formatting nor short names nor missing
documentation reduces the count.
"""

from __future__ import annotations

import ast
import os
from collections import Counter
from pathlib import Path

DIRECTORIES = ("src", "services", "worker")
COLUMNS = ("files", "lines", "tokens")
_OPERATORS = (ast.operator, ast.boolop, ast.unaryop, ast.cmpop)  # Their parent node is counted.
_IGNORED = (ast.Import, ast.ImportFrom, ast.expr_context, *_OPERATORS)
_WRAPPERS = (ast.Module, ast.Expr, ast.arguments, ast.withitem, ast.FormattedValue)


def count_tokens(node: ast.AST) -> int:
    """Return the number of tokens in a syntax tree."""
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    if is_docstring or isinstance(node, _IGNORED):
        return 0
    annotations = (getattr(node, "annotation", None), getattr(node, "returns", None))
    children = [child for child in ast.iter_child_nodes(node) if child not in annotations]
    own = 0 if isinstance(node, _WRAPPERS) else 1
    return own + sum(count_tokens(child) for child in children)


def measure(directory: str) -> Counter[str]:
    """Return the size of the Python files below a directory, without following symbolic links."""
    size: Counter[str] = Counter()
    for parent, _, _ in os.walk(directory):
        for file in Path(parent).glob("*.py"):
            text = file.read_text(encoding="utf-8")
            size.update(files=1, lines=len(text.splitlines()), tokens=count_tokens(ast.parse(text)))
    return size


def main() -> None:
    """Print the size of each directory, and the total."""
    sizes = {directory: measure(directory) for directory in DIRECTORIES}
    total = sum(sizes.values(), Counter())
    print(" " * 10, *(f"{column:>9}" for column in COLUMNS))
    for name, size in {**sizes, "total": total}.items():
        print(f"{name:10}", *(f"{size[column]:9,}" for column in COLUMNS))


if __name__ == "__main__":
    main()
