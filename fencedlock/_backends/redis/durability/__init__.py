"""Decides whether a grant counts, on a server that can forget a held lock.

**A grant counts only if the server will remember it, and has forgotten no holder that may still be
working. What a server does not show counts as unsafe.** Until a grant counts, a caller waits. If it
can't wait, it gets BackendUnavailableError with the reason, because nobody else has the lock.

- **Eviction.** Unless ``INFO`` rules eviction out, a held lock has no TTL (``lua/pinned.lua``). A
  server that may evict keys without a TTL is refused, and so is a database that a cache of Django
  would flush (``django_caches.py``).
- **Failover.** The replicas have to confirm each grant. ``replicas.py`` counts them,
  ``confirmation.py`` waits for them, and ``shared_wait.py`` does that for an event loop.
- **Restart.** Unless its data shows that it has kept everything, a server grants nothing during a
  *pause* of one lease. By then, the lease of a holder that is cut off has ended. Acquisitions are
  sent with a deadline in the past, and releases hand off no lock, so that they take nothing from
  the holders that return.
- **Reclaim.** After the master has changed, a holder restores its own hold (``reclaims.py``). If a
  client can't rule such a change out, its callers leave the holders a *head start* for that.

``survey.py`` reads ``INFO`` (``info.py``) on each new connection, and sets the conditions of the
server's run (``runs.py``). ``durable=false`` turns all of this off.
"""
