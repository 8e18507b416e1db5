"""Ways to promote a standby of PostgreSQL that lacks the latest commits."""

from tests.support.waiting import eventually

FOREVER = 3600
"""A pause or a lease of this length outlasts the test."""


def catch_up(primary, standby):
    primary.sql("CHECKPOINT")  # flushes the commits that have not waited for the disk
    ((position,),) = primary.sql("SELECT pg_current_wal_flush_lsn()")
    eventually(lambda: standby.sql("SELECT pg_last_wal_replay_lsn() >= %s", [position])[0][0])


def stall(primary, standby):
    """Let the standby get all that has been committed so far, and nothing more."""
    catch_up(primary, standby)
    standby.configure("primary_conninfo", "")
    eventually(lambda: not primary.sql("TABLE pg_stat_replication"))


def fail_over(primary, standby):
    primary.kill()
    standby.promote(pauses=True)


def promoted_after_a_crash(primary, connect, **settings):
    """Return a standby that was promoted while a client was using the primary."""
    standby = primary.standby(**settings)
    connect(primary.url).ping()
    stall(primary, standby)
    fail_over(primary, standby)
    return standby
