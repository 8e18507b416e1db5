"""Programs that start git, make and pipelines with ``fencedlock run``."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from tests.ordinary.twice import gives


def shell(command):
    """Return the words that a command prints. It must succeed without a warning."""
    # A git hook or a makefile that starts the tests must not pass its settings on.
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith(("GIT_", "MAKE"))
    }
    environment = inherited | {"GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_NOSYSTEM": "1"}
    done = subprocess.run(
        command, shell=True, env=environment, input="", capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.split()


@contextmanager
def repository():
    shell("git init -qb main && git config user.name Ada && git config user.email ada@example.com")
    shell("git commit -q --allow-empty -m start")
    yield


@gives(["a", "b", "status", "3"])
def test_a_pipeline_passes_its_input_output_and_status(locks):
    return shell(rf"printf 'b\na\n' | {locks.run('sort')} sh -c 'sort; exit 3'; echo status $?")


@gives(["y"])
def test_a_reader_closes_the_pipe_of_an_endless_command(locks):
    return shell(f"{locks.run('log')} yes | head -n 1")


@gives(["a", "b", "c", "start"], using=repository)
def test_parallel_jobs_commit_to_one_repository(locks):
    def commit(file):
        shell(f"touch {file}; {locks.run('git')} sh -c 'git add {file} && git commit -qm {file}'")

    with ThreadPoolExecutor() as pool:
        list(pool.map(commit, "abc"))
    return sorted(shell("git log --format=%s"))


@gives(["release"], using=repository)
def test_a_git_hook_takes_the_lock_under_which_git_runs(locks):
    hook = Path(".git/hooks/post-commit")
    hook.write_text(f"#!/bin/sh\n{locks.run('git', inner=True)} git tag release\n")
    hook.chmod(0o755)
    return shell(f"{locks.run('git')} git commit -q --allow-empty -m bump && git tag --points-at")


COUNTING_MAKEFILE = """
all: a b c
a b c:
\t{run} sh -c 'count=$$(cat count); echo $$((count + 1)) > count'
"""


@gives(["3"])
def test_the_recipes_of_a_parallel_make_take_turns(locks):
    Path("Makefile").write_text(COUNTING_MAKEFILE.format(run=locks.run("count")))
    return shell("echo 0 > count && make -s -j3 && cat count")


@gives(["3"])
def test_a_parallel_make_under_a_lock_has_recipes_that_take_the_same_lock(locks):
    Path("Makefile").write_text(COUNTING_MAKEFILE.format(run=locks.run("count", inner=True)))
    return shell(f"echo 0 > count && {locks.run('count')} make -s -j3 && cat count")


@gives(["a", "b"])
def test_a_recursive_make_keeps_its_job_server_under_a_permit(locks):
    run = locks.run("builds", "--permits", "2")
    Path("Makefile").write_text(f"all:\n\t{run} $(MAKE) a b\na b:\n\techo $@\n")
    return sorted(shell("make -s -j2"))
