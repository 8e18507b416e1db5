"""The rules about time, with both of their limits and the default lease of 30 seconds.

``test_rules_of_time.py`` runs this file in a process of its own. To run some of its tests, use
``pytest --noconftest tests/simulation/rules_of_time.py -k keep``.
"""

import pytest

import fencedlock
from tests.tools.simulation.primitives import sleep
from tests.tools.simulation.scenes import MAX_SECONDS, Scene

LEASE = 30
DRIFT = 0.1
"""How much the simulated clocks and packets can shift an event."""
LATE = {"redis": 0.0, "etcd": 2.0}
"""How long after the end of a lease the next holder may get the lock, according to the manual."""


@pytest.fixture(params=["redis", "etcd"])
def kind(request):
    return request.param


def assert_time(scene, earliest, latest=None):
    assert earliest - DRIFT <= scene.now <= (earliest if latest is None else latest) + DRIFT


def add_successor(scene, earliest, latest, *, is_abandoned, arrives_at=1):
    """Add a process that waits for the lock "x", and must get it between these times."""

    @scene.process
    def successor(client):
        scene.sleep_until(arrives_at)
        lock = fencedlock.FairLock("x", client=client)
        with lock:
            assert_time(scene, earliest, latest)
            assert lock.abandoned == is_abandoned


def holds_forever(client):
    with fencedlock.RLock("x", client=client):
        sleep(MAX_SECONDS)


# --- leases


@pytest.mark.parametrize("delay", [0, 10])
@pytest.mark.parametrize(("killed_at", "renewed_at"), [(9, 0), (11, 10), (95, 90)])
def test_the_lock_of_a_killed_holder_is_free_one_lease_after_its_last_renewal(
    killed_at, renewed_at, delay, kind
):
    scene = Scene(kind, lock_delay=delay)
    scene.at(killed_at, scene.process(holds_forever).kill)
    free_at = renewed_at + LEASE + delay
    add_successor(scene, free_at, free_at + LATE[kind], is_abandoned=True)
    scene.run()


@pytest.mark.parametrize("delay", [0, 10])
def test_a_release_frees_the_lock_at_once_however_long_it_was_held(delay, kind):
    scene = Scene(kind, lock_delay=delay)

    @scene.process
    def holder(client):
        with fencedlock.RLock("x", client=client):
            scene.sleep_until(100)

    add_successor(scene, 100, 100, is_abandoned=False)
    scene.run()


@pytest.mark.parametrize("delay", [0, 10])
def test_a_holder_that_is_cut_off_is_told_just_before_its_lease_ends(delay, kind):
    scene = Scene(kind, lock_delay=delay)

    @scene.process
    def holder(client):
        lock = fencedlock.RLock("x", client=client)
        lock.acquire()
        assert lock.lost.wait(MAX_SECONDS)
        assert 10 + 0.98 * LEASE < scene.now < 10 + LEASE

    scene.isolate(holder, since=11)
    free_at = 10 + LEASE + delay
    add_successor(scene, free_at, free_at + LATE[kind], is_abandoned=True)
    scene.run()


def test_a_holder_survives_an_outage_of_a_little_under_two_thirds_of_its_lease(kind):
    scene = Scene(kind)

    @scene.process
    def holder(client):
        with fencedlock.RLock("x", client=client):
            scene.sleep_until(100)

    scene.isolate(holder, since=9.9, until=9.9 + 19)
    add_successor(scene, 100, 100, is_abandoned=False)
    scene.run()


# --- max_hold


@pytest.mark.parametrize("delay", [0, 10])
@pytest.mark.parametrize("max_hold", [5, 30, 100])
def test_max_hold_ends_the_lock_at_most_a_twentieth_of_a_lease_early(max_hold, delay, kind):
    scene = Scene(kind, lock_delay=delay)
    earliest = max_hold - min(max_hold, LEASE) / 20

    @scene.process
    def holder(client):
        lock = fencedlock.Lock("x", max_hold=max_hold, client=client)
        lock.acquire()
        assert lock.lost.wait(MAX_SECONDS)
        assert_time(scene, earliest, max_hold)

    add_successor(scene, earliest + delay, max_hold + delay + LATE[kind], is_abandoned=True)
    scene.run()


# --- keep and at_least


@pytest.mark.parametrize("delay", [0, 10])
@pytest.mark.parametrize("keep", [5, 100])
def test_keep_counts_from_the_release_and_gets_no_delay(keep, delay, kind):
    scene = Scene(kind, lock_delay=delay)

    @scene.process
    def holder(client):
        lock = fencedlock.RLock("x", client=client)
        lock.acquire()
        scene.sleep_until(15)
        lock.release(keep=keep)

    add_successor(scene, 15 + keep, 15 + keep + LATE[kind], is_abandoned=False)
    scene.run()


@pytest.mark.parametrize(("duration", "free_at"), [(15, 60), (75, 75)])
def test_at_least_counts_from_the_start_of_the_job(duration, free_at, kind):
    scene = Scene(kind)

    @scene.process
    def host(client):
        fencedlock.exclusive("x", at_least=60, client=client)(sleep)(duration)

    add_successor(scene, free_at, free_at + LATE[kind], is_abandoned=False)
    scene.run()


# --- the pause and the head start of Redis


def restart_without_data(scene, at):
    scene.at(at, scene.server.kill)
    scene.at(at + 0.5, lambda: scene.server.start(with_data=False))
    return at + 0.5


@pytest.mark.parametrize(
    ("settings", "pause"),
    [({}, LEASE), ({"lock_delay": 10}, 40), ({"ttl": 60}, 60), ({"quarantine": 7}, 7)],
    ids=["default", "lock_delay", "ttl", "quarantine"],
)
@pytest.mark.parametrize("arrives_after", [0.1, 5])
def test_the_pause_counts_from_the_start_of_the_server(arrives_after, settings, pause):
    scene = Scene("redis", **settings)
    started_at = restart_without_data(scene, 100)

    @scene.process
    def caller(client):
        client.ping()
        scene.sleep_until(started_at + arrives_after)
        with fencedlock.RLock("x", client=client):
            # The server tells its uptime in whole seconds, and may overstate it by one.
            assert_time(scene, started_at + pause, started_at + pause + 2)

    scene.run()


@pytest.mark.parametrize("ttl", [LEASE, 3600])
def test_a_holder_reclaims_its_lock_within_a_third_of_the_default_pause(ttl):
    scene = Scene("redis", ttl=ttl)
    started_at = restart_without_data(scene, 100.1)

    @scene.process
    def holder(client):
        with fencedlock.RLock("x", client=client):
            scene.sleep_until(started_at + 10)
            assert client.inspect("x").locked

    scene.run()


def test_a_long_lease_is_renewed_three_times_in_the_default_pause():
    scene = Scene("redis", ttl=600)
    scene.at(95, scene.process(holds_forever).kill)
    add_successor(scene, 90 + 600, 90 + 601, is_abandoned=True)
    scene.run()


@pytest.mark.parametrize(("timeout", "waits"), [(None, 2), (60, 2), (1.5, 1), (0.2, 0), (0, 0)])
def test_a_new_client_leaves_as_much_of_the_head_start_as_it_can(timeout, waits):
    scene = Scene("redis")
    started_at = restart_without_data(scene, 100)

    @scene.process
    def caller(client):
        scene.sleep_until(started_at + 0.01)
        with fencedlock.RLock("x", client=client).within(timeout):
            assert_time(scene, started_at + waits)

    scene.run()


# --- outage_timeout


@pytest.mark.parametrize(
    ("settings", "timeout", "seconds"),
    [({}, None, 30), ({}, 600, 30), ({}, 12, 12), ({"outage_timeout": 90}, None, 90)],
    ids=["default", "long timeout", "short timeout", "setting"],
)
def test_a_call_gives_up_on_a_silent_server_after_the_shorter_timeout(
    settings, timeout, seconds, kind
):
    scene = Scene(kind, **settings)

    @scene.process
    def caller(client):
        client.ping()
        scene.sleep_until(20)
        lock = fencedlock.RLock("x", client=client)
        with pytest.raises(fencedlock.BackendUnavailableError), lock.within(timeout):
            pass
        assert_time(scene, 20 + seconds, 20 + seconds + 1)

    scene.isolate(caller, since=19)
    scene.run()


def test_a_call_survives_an_outage_that_is_shorter_than_the_outage_timeout(kind):
    scene = Scene(kind)

    @scene.process
    def caller(client):
        client.ping()
        scene.sleep_until(20)
        with fencedlock.RLock("x", client=client):
            assert_time(scene, 48, 50)

    scene.isolate(caller, since=19, until=48)
    scene.run()


@pytest.mark.parametrize(("at_least", "seconds"), [(60, 30), (0, 0)], ids=["job", "other call"])
def test_only_a_job_waits_for_the_outage_timeout_instead_of_skipping(at_least, seconds):
    scene = Scene("redis")
    scene.at(0, scene.server.kill)

    @scene.process
    def host(client):
        job = fencedlock.exclusive("x", busy="skip", at_least=at_least, client=client)(sleep)
        with pytest.raises(fencedlock.BackendUnavailableError):
            job(1)
        assert_time(scene, seconds, seconds and seconds + 0.5)

    scene.run()
