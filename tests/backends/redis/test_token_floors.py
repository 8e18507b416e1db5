"""``Floors``: the highest tokens that a client has seen.

There is one floor for all locks, and one for each lock whose token is ahead of the server's clock.
"""

from fencedlock._backends.floors import MAX_LIFTED, Floors

NOW_US = 1_795_000_000_000_000
HERE_US = 20_000_000
"""The same time as ``NOW_US``, by this process's clock."""


def test_a_token_from_the_server_clock_raises_the_floor_of_all_locks() -> None:
    floors = Floors()
    floors.saw("a", NOW_US, NOW_US, HERE_US)
    floors.saw("b", NOW_US - 5, NOW_US, HERE_US)
    assert (floors.of("a", HERE_US), floors.of("b", HERE_US), floors.of("new", HERE_US)) == (
        NOW_US,
        NOW_US,
        NOW_US,
    )


def test_a_token_ahead_of_the_clock_raises_only_its_own_locks_floor() -> None:
    floors = Floors()
    floors.saw("a", 2**52, NOW_US, HERE_US)
    floors.saw("b", NOW_US, NOW_US, HERE_US)
    assert (floors.of("a", HERE_US), floors.of("b", HERE_US)) == (2**52, NOW_US)
    floors.saw("a", 2**52 - 1, NOW_US, HERE_US)
    assert floors.of("a", HERE_US) == 2**52


def test_a_raised_floor_advances_with_the_local_clock() -> None:
    floors = Floors()
    floors.saw("a", NOW_US + 10**9, NOW_US, HERE_US)
    assert floors.of("a", HERE_US + 7) == NOW_US + 10**9 + 7
    # This token comes from a server whose clock is ten seconds behind.
    floors.saw("a", NOW_US + 10**9 + 8, NOW_US - 10**7, HERE_US + 8)
    assert floors.of("a", HERE_US + 9) == NOW_US + 10**9 + 9


def test_a_flood_of_new_names_keeps_the_floors_that_matter_within_the_limit() -> None:
    """The clock was set back by an hour, so the tokens of all names are ahead of it."""
    floors = Floors()
    ahead_us = NOW_US + 3600 * 10**6
    floors.saw("raised", 2**52, NOW_US, HERE_US)
    for number in range(5 * MAX_LIFTED):
        if number % 3000 == 0:
            floors.saw("regular", ahead_us - 1, NOW_US, HERE_US)
        floors.saw(f"order/{number}", ahead_us + number, NOW_US, HERE_US)
        assert len(floors._uses) == len(floors.of_lifted) <= MAX_LIFTED
        assert floors.of(f"order/{number}", HERE_US) == ahead_us + number
        assert floors.of("regular", HERE_US) == ahead_us - 1
    assert floors.of("raised", HERE_US) == 2**52
    assert floors.of("other", HERE_US) == 0
