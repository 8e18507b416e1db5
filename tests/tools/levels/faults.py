"""The faults that can be planted in the library's Python, Lua and SQL.

A fault drops a statement, disables a guard, drops the last part of a condition, or changes a
comparison. mutmut and Cosmic Ray change only Python, so they would leave out the servers' logic.
"""

import ast
import itertools
import random
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from importlib.util import cache_from_source
from pathlib import Path
from typing import NamedTuple

_OTHER_COMPARISON = {"<": ">=", "<=": "<", ">": ">=", ">=": ">", "==": "!=", "!=": "=="}

_OPERATORS = {ast.Lt: "<", ast.LtE: "<=", ast.Gt: ">", ast.GtE: ">=", ast.Eq: "==", ast.NotEq: "!="}

_SCRIPT_COMPARISONS = [
    (rf"(?<= ){old}(?= )", _OTHER_COMPARISON[old]) for old in ("<", "<=", ">", ">=")
]

_SCRIPT_FAULTS = {
    ".lua": [
        (r"(?m)(?<![=,(])\n *[\w.]+\(.*\)$", ""),
        (r"(?s)(?<=if )(.+?)(?=\sthen\b)", r"false and (\1)"),
        (r"(?<= )==(?= )", "~="),
        (r"(?<= )~=(?= )", "=="),
        *_SCRIPT_COMPARISONS,
    ],
    ".sql": [
        (r"(?<=    )(PERFORM|UPDATE|DELETE|\w+\.\w+ :=)\s[^;]+;", "NULL;"),
        (r"(?s)(?:(?<=    IF )|(?<=ELSIF ))(.+?)(?=\sTHEN\b)", r"false AND (\1)"),
        (r"(?<= )<>(?= )", "="),
        *_SCRIPT_COMPARISONS,
    ],
}
"""For each kind of script, the patterns of the places and what replaces them."""


class Fault(NamedTuple):
    """The replacement of a range of bytes in one file."""

    path: str
    """The file, relative to the library's folder."""
    line: int
    """A line that every case runs which could notice the fault."""
    start: int
    old: str
    new: str

    def __str__(self) -> str:
        old, new = (" ".join(text.split())[:70] for text in (self.old, self.new))
        return f"{self.path}:{self.line}: {old} -> {new}"

    @property
    def end(self) -> int:
        return self.start + len(self.old.encode())


def random_faults(library: Path, count: int, seed: int) -> list[Fault]:
    """Return faults that do not overlap. Each possible fault is equally likely."""
    possible = [fault for file in sorted(library.rglob("*")) for fault in _faults(library, file)]
    random.Random(seed).shuffle(possible)
    chosen: list[Fault] = []
    for fault in possible:
        if len(chosen) < count and not any(_overlap(fault, other) for other in chosen):
            chosen.append(fault)
    return chosen


@contextmanager
def planted(library: Path, faults: Iterable[Fault]) -> Iterator[None]:
    """Change the library's files for the time of the block."""
    originals: dict[Path, bytes] = {}
    for fault in sorted(faults, key=lambda fault: fault.start, reverse=True):
        file = library / fault.path
        source = file.read_bytes()
        originals.setdefault(file, source)
        _write(file, source[: fault.start] + fault.new.encode() + source[fault.end :])
    try:
        yield
    finally:
        for file, source in originals.items():
            _write(file, source)


def _write(file: Path, source: bytes) -> None:
    file.write_bytes(source)
    # Python would miss a change in the same second that keeps the size.
    Path(cache_from_source(str(file))).unlink(missing_ok=True)


def _overlap(one: Fault, other: Fault) -> bool:
    return one.path == other.path and one.start < other.end and other.start < one.end


def _faults(library: Path, file: Path) -> Iterator[Fault]:
    path = file.relative_to(library).as_posix()
    if file.suffix == ".py":
        yield from _python_faults(path, file.read_bytes())
    elif file.suffix in _SCRIPT_FAULTS:
        yield from _script_faults(path, file.read_bytes(), _SCRIPT_FAULTS[file.suffix])


def _script_faults(path: str, source: bytes, patterns: list[tuple[str, str]]) -> Iterator[Fault]:
    code = re.sub(rb"--.*", lambda comment: b" " * len(comment[0]), source)
    for pattern, replacement in patterns:
        for found in re.finditer(pattern.encode(), code):
            line = code.count(b"\n", 0, found.end()) + 1
            old = source[found.start() : found.end()].decode()
            yield Fault(path, line, found.start(), old, found.expand(replacement.encode()).decode())


def _python_faults(path: str, source: bytes) -> Iterator[Fault]:
    line_starts = [0, *itertools.accumulate(map(len, source.splitlines(keepends=True)))]

    def fault(node: ast.expr, line: int, new: str) -> Fault:
        start = line_starts[node.lineno - 1] + node.col_offset
        end = line_starts[(node.end_lineno or 0) - 1] + (node.end_col_offset or 0)
        return Fault(path, line, start, source[start:end].decode(), new)

    for node in _nodes_in_functions(ast.parse(source)):
        match node:
            case ast.Expr(ast.Call() | ast.Await() | ast.YieldFrom() as call):
                yield fault(call, call.lineno, f"False and ({ast.unparse(call)})")
            case ast.If(test):
                yield fault(test, node.body[0].lineno, f"({ast.unparse(test)}) and False")
            case ast.BoolOp(operator, [*_, last]):
                skip = "True or" if isinstance(operator, ast.And) else "False and"
                yield fault(last, last.lineno, f"({skip} ({ast.unparse(last)}))")
            case ast.Compare(left, [operator], [right]) if type(operator) in _OPERATORS:
                other = _OTHER_COMPARISON[_OPERATORS[type(operator)]]
                new = f"({ast.unparse(left)}) {other} ({ast.unparse(right)})"
                yield fault(node, node.lineno, new)


def _nodes_in_functions(tree: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(tree):
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            yield from ast.walk(child)
        else:
            yield from _nodes_in_functions(child)
