"""No module calls ``SimpleQueue.get`` with a timeout. This guards against a hang in CPython."""

import ast
from pathlib import Path

import pytest

import fencedlock
import tests


def timed_gets(source: str) -> list[int]:
    """Return the lines that pass an argument to ``get`` of a ``SimpleQueue``."""
    if "SimpleQueue" not in source:
        return []
    nodes = list(ast.walk(ast.parse(source)))
    queues = set()
    for node in nodes:
        match node:
            case ast.AnnAssign(target=target) | ast.Assign(targets=[target]):
                if "SimpleQueue" in ast.unparse(node):
                    queues.add(ast.unparse(target))
            case ast.arg(arg=name) if "SimpleQueue" in ast.unparse(node):
                queues.add(name)
    methods = {f"{queue}.get" for queue in queues}
    calls = [each for each in nodes if isinstance(each, ast.Call) and (each.args or each.keywords)]
    return [call.lineno for call in calls if ast.unparse(call.func) in methods]


def test_no_module_waits_in_a_simple_queue_with_a_timeout() -> None:
    folders = [Path(package.__path__[0]) for package in (fencedlock, tests)]
    paths = [path for folder in folders for path in folder.rglob("*.py")]
    found = [f"{path}:{line}" for path in paths for line in timed_gets(path.read_text("utf-8"))]
    assert not found, "sleep on a Wakeup, or use queue.Queue in a test"


@pytest.mark.parametrize(
    "source",
    [
        "self.mail: SimpleQueue[int] = SimpleQueue()\nself.mail.get(timeout=60)",
        "mail = queue.SimpleQueue()\nmail.get(True, 60)\nmail.get()",
        "def read(mail: SimpleQueue[int]):\n    mail.get(timeout=60)",
    ],
    ids=["attribute", "variable", "argument"],
)
def test_the_check_finds_a_timeout(source: str) -> None:
    assert timed_gets(source) == [2]
