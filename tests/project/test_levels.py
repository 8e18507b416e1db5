"""The lists of the levels, and the tools that write and check them."""

import ast
import subprocess
import sys
from array import array

import pytest

from tests.support import levels
from tests.support.programs import ROOT
from tests.tools.levels import choosing, recorder
from tests.tools.levels.faults import planted, random_faults
from tests.tools.levels.measurements import Measurement

NOTHING = frozenset()


def measured(name, places, seconds, **facts):
    facts = {"kinds": NOTHING, "injects_fault": False, "runs_worker": False} | facts
    return Measurement(f"a.py::{name}", "passed", seconds, seconds, array("I", places), **facts)


def names(level):
    return {case.removeprefix("a.py::") for case in level.cases}


def chosen_for_ci(*cases, previous=NOTHING):
    return names(choosing.choose_ci(cases, previous, choosing.Level([], NOTHING)))


def collected(*arguments):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *arguments]
    output = subprocess.run(command, cwd=ROOT, text=True, capture_output=True).stdout
    return [line for line in output.splitlines() if "::" in line]


# --- the lists


def test_a_list_gives_back_the_cases_that_were_written():
    cases = {
        "a.py::test_x",
        "a.py::test_x_y[ 1:]",
        "a.py::test_x_y[b.py::test[2]]",
        "a.py::TestZ::test_x[]",
        "b/a.py::test_x",
    }
    assert levels.parse_list(levels.format_list(cases)) == cases


def test_ci_runs_every_smoke_test():
    assert levels.listed("smoke").isdisjoint(levels.listed("release"))


def test_each_smoke_test_exists():
    """A renamed test would leave the smoke level in silence."""
    tests = {levels.function_of(case) for case in levels.listed("smoke")}
    sources = {file: (ROOT / file).read_text("utf-8") for file in map(levels.file_of, tests)}
    missing = [
        test
        for test in tests
        if f"def {test.rpartition('::')[2]}(" not in sources[levels.file_of(test)]
    ]
    assert missing == []


def test_a_case_that_no_list_names_runs_in_ci(tmp_path):
    file = tmp_path / "test_new.py"
    file.write_text("def test_new(): pass")
    assert len(collected("-ptests.support.levels", "-c", "pyproject.toml", "-m", "ci", file)) == 1


@pytest.mark.parametrize("first", [1, 2])
@pytest.mark.parametrize("second", [1, 2])
def test_a_test_without_a_server_runs_with_all_combinations(first, second, request):
    assert "_servers" not in request.fixturenames


# --- the choice


def test_ci_takes_the_cheap_cases_and_the_cheapest_way_to_each_place():
    assert chosen_for_ci(
        measured("cheap", [1], 0.01),
        measured("also_cheap", [1], 0.01),
        measured("nothing_new", [1], 1),
        measured("new", [1, 2], 0.3),
        measured("the_same_for_more", [1, 2], 0.4),
        measured("unique", range(10, 20), 5),
        measured("too_little", [3], 5),
    ) == {"cheap", "also_cheap", "new", "unique"}


@pytest.mark.parametrize("fact", ["injects_fault", "runs_worker"])
def test_ci_keeps_one_case_of_a_test_whose_branches_say_little(fact):
    assert chosen_for_ci(
        measured("cheap", [1], 0.01),
        measured("risky[a]", [1], 2, **{fact: True}),
        measured("risky[b]", [1], 1, **{fact: True}),
    ) == {"cheap", "risky[b]"}


def test_noise_does_not_move_a_case():
    cases = measured("old", [1], 0.36), measured("new", [1], 0.3)
    assert chosen_for_ci(*cases) == {"new"}
    assert chosen_for_ci(*cases, previous=frozenset({"a.py::old"})) == {"old"}


def test_smoke_keeps_its_budget_and_needs_no_server_of_the_system():
    half = choosing.SMOKE_SECONDS / 2
    cases = [
        measured("most", [1, 2, 3], half),
        measured("overlap", [1, 2], half),
        measured("rest", [4], half),
        measured("system", [5, 6, 7, 8], 0.01, kinds=frozenset({"pgbouncer"})),
    ]
    assert names(choosing.choose_smoke(cases, NOTHING)) == {"most", "rest"}


# --- the recorder, and planted faults


@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGKILL")
def test_a_killed_process_has_recorded_its_lines(tmp_path):
    (tmp_path / "fencedlock").mkdir()
    (tmp_path / "fencedlock/__init__.py").write_text(
        "import os\ndef end(now):\n    if now:\n        os.kill(os.getpid(), 9)\n    return 1\n"
    )
    (tmp_path / "sitecustomize.py").write_bytes((ROOT / recorder.__file__).read_bytes())
    flags = tmp_path / "flags"
    flags.write_bytes(bytes(recorder.FLAGS))
    environment = {"PYTHONPATH": str(tmp_path), recorder.VARIABLE: str(flags)}
    program = "import fencedlock; fencedlock.end(True)"
    assert subprocess.run([sys.executable, "-Pc", program], env=environment).returncode == -9
    reached = flags.read_bytes()
    assert [reached[recorder.flag_of("__init__.py", line)] for line in (3, 4, 5)] == [1, 1, 0]


def test_faults_are_planted_in_each_language_and_taken_out_again(tmp_path):
    sources = {
        "a.py": "def f(x):\n    if x < 1 or x == 'ä':\n        g(x)\n",
        "a.lua": "if x < 1 then -- if y < 2 then\n  call('DEL', x)\nend\n",
        "a.sql": "BEGIN\n    IF x < 1 THEN\n        PERFORM f(x);\n    END IF;\nEND\n",
    }
    for name, source in sources.items():
        (tmp_path / name).write_text(source, encoding="utf-8")
    faults = random_faults(tmp_path, 100, seed=1)
    assert faults == random_faults(tmp_path, 100, seed=1)
    with planted(tmp_path, faults):
        changed = {name: (tmp_path / name).read_text("utf-8") for name in sources}
    assert "False and g(x)" in ast.unparse(ast.parse(changed["a.py"]))
    assert "DEL" not in changed["a.lua"]
    assert "-- if y < 2 then" in changed["a.lua"]
    assert "NULL;" in changed["a.sql"]
    assert {name: (tmp_path / name).read_text("utf-8") for name in sources} == sources
