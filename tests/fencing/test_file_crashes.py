"""``FileFence`` with real processes that are stopped or killed at each step of a write.

A step is the moment before or after a call that uses the disk. To try another file system, pass a
folder on it as ``--basetemp``.
"""

import itertools
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from fencedlock import FencingToken, StaleTokenError
from fencedlock.fencing.file import FileFence
from tests.support.file_recipe import update_file
from tests.support.programs import Program
from tests.support.waiting import eventually

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="FileFence is not for Windows")

# For each line of input, a child process appends a word, and sends itself a signal at a step.
WRITERS = """
import itertools, os, signal, sys
from pathlib import Path
from fencedlock import FencingToken, StaleTokenError
from fencedlock.fencing.file import FileFence
from tests.support.file_recipe import update_file

CALLS = "connect execute commit close __exit__ open read write flush fsync fcntl fchmod".split()
CALLS += ["rollback", "link", "unlink", "replace"]

def write(kind, number, step, signal_name, path):
    steps = itertools.count()

    def inject(frame, event, function):
        if event.startswith("c_") and function.__name__ in CALLS and next(steps) == int(step):
            print(os.getpid(), flush=True)
            signal.raise_signal(signal.Signals[signal_name])

    token, word = FencingToken("report", int(number)), f" {number}"
    sys.setprofile(inject)
    try:
        if kind == "fence":
            FileFence(path).update(token, lambda data: data + word.encode())
        else:
            update_file(Path(path), token, lambda text: text + word)
    except StaleTokenError:
        return "rejected"
    finally:
        sys.setprofile(None)
    return "replaced"

for line in sys.stdin:
    if (child := os.fork()) == 0:
        print(write(*line.strip().split(" ", 4)), flush=True)
        os._exit(0)
    if os.waitpid(child, 0)[1] == signal.SIGKILL:
        print("killed", flush=True)
"""


class Writer:
    """Runs one write at a time, each in a process of its own."""

    def __init__(self, kind: str, folder: Path) -> None:
        self.kind = kind
        self.program = Program(sys.executable, "-c", WRITERS, folder=folder)

    def stop_at(self, step: int, path: Path, number: int) -> bool:
        """Begin a write. Return False if it has ended before this step."""
        self.program.tell(f"{self.kind} {number} {step} SIGSTOP {path}")
        if (heard := self.program.hear()) == "replaced":
            return False
        self.process = psutil.Process(int(heard))
        eventually(lambda: self.process.status() == psutil.STATUS_STOPPED)
        return True

    def resume(self) -> str:
        self.process.send_signal(signal.SIGCONT)
        return self.program.hear()

    def kill_at(self, step: int, path: Path, number: int) -> bool:
        """Run a write. Return False if it has ended before this step."""
        self.program.tell(f"{self.kind} {number} {step} SIGKILL {path}")
        if self.program.hear() == "replaced":
            return False
        self.program.expect("killed")
        return True


@pytest.fixture
def new_writer(tmp_path: Path) -> Iterator[Callable[[str], Writer]]:
    writers: list[Writer] = []

    def start(kind: str) -> Writer:
        writers.append(Writer(kind, tmp_path))
        return writers[-1]

    yield start
    for writer in writers:
        writer.program.kill()


def files_for_steps(folder: Path) -> Iterator[tuple[int, Path]]:
    for step in itertools.count():
        path = folder / str(step) / "report"
        path.parent.mkdir()
        path.write_text("start")
        yield step, path


def append(path: Path, number: int, word: str = "") -> None:
    """Append a word, by default the token's number, without waiting for other writers."""
    addition = f" {word or number}".encode()
    FileFence(path, timeout=0).update(FencingToken("report", number), lambda data: data + addition)


@pytest.mark.parametrize("kind", ["fence", "recipe"])
def test_a_stopped_holder_never_replaces_the_file_of_the_next_holder(
    new_writer: Callable[[str], Writer], kind: str, tmp_path: Path
) -> None:
    old = new_writer(kind)
    outcomes = set()
    for step, path in files_for_steps(tmp_path):
        if not old.stop_at(step, path, 1):
            break
        try:
            append(path, 2)
        except TimeoutError:
            result = old.resume()
            append(path, 2)
            outcomes.add(("waited", result, path.read_text()))
        else:
            outcomes.add(("went ahead", old.resume(), path.read_text()))
        assert sorted(each.name for each in path.parent.iterdir()) == ["report", "report.fence"]
    assert outcomes == {
        ("went ahead", "rejected", "start 2"),
        ("waited", "replaced", "start 1 2"),
        ("went ahead", "replaced", "start 1 2"),  # The old holder was stopped after its rename.
    }


def test_a_stopped_holder_never_replaces_the_file_that_the_recipe_has_written(
    new_writer: Callable[[str], Writer], tmp_path: Path
) -> None:
    old = new_writer("fence")
    outcomes = set()
    for step, path in files_for_steps(tmp_path):
        if not old.stop_at(step, path, 1):
            break
        try:  # The recipe would wait for 30 seconds. Token 0 changes nothing for the others.
            with suppress(StaleTokenError):
                FileFence(path, timeout=0).check(FencingToken("report", 0))
        except TimeoutError:
            old.resume()
            continue
        update_file(path, FencingToken("report", 2), lambda text: text + " 2")
        outcomes.add((old.resume(), path.read_text()))
    assert outcomes == {("rejected", "start 2"), ("replaced", "start 1 2")}


def test_a_stopped_writer_loses_no_update_of_another_writer_with_its_token(
    new_writer: Callable[[str], Writer], tmp_path: Path
) -> None:
    first = new_writer("fence")
    outcomes = set()
    for step, path in files_for_steps(tmp_path):
        if not first.stop_at(step, path, 1):
            break
        with suppress(TimeoutError):
            append(path, 1, "second")
            outcomes.add((first.resume(), path.read_text()))
            continue
        assert (first.resume(), path.read_text()) == ("replaced", "start 1")
    assert outcomes == {("replaced", "start second 1"), ("replaced", "start 1 second")}


def test_a_killed_holder_leaves_a_whole_file_and_does_not_let_an_older_holder_in(
    new_writer: Callable[[str], Writer], tmp_path: Path
) -> None:
    new = new_writer("fence")
    outcomes = set()
    for step, path in files_for_steps(tmp_path):
        was_killed = False

        def overtaken(data: bytes, step: int = step, path: Path = path) -> bytes:
            nonlocal was_killed
            was_killed = was_killed or new.kill_at(step, path, 2)
            return data + b" 1"

        with suppress(StaleTokenError):
            FileFence(path).update(FencingToken("report", 1), overtaken)
        if not was_killed:
            break
        append(path, 3)
        outcomes.add((path.read_text(), *sorted(each.name for each in path.parent.iterdir())))
    texts = ["start 1 3", "start 3", "start 2 3"]  # killed before its check, its rename, its end
    assert outcomes == {(text, "report", "report.fence") for text in texts}


def test_a_writer_that_is_killed_in_the_first_write_of_a_file_does_not_block_the_file(
    new_writer: Callable[[str], Writer], tmp_path: Path
) -> None:
    first = new_writer("fence")
    texts = set()
    for step, path in files_for_steps(tmp_path):
        if not first.kill_at(step, path, 1):
            break
        append(path, 2)
        texts.add(path.read_text())
    assert texts == {"start 2", "start 1 2"}
