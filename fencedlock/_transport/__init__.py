"""How a request to any server is addressed, timed, repeated and explained.

Neither this package nor a backend's ``transport/`` imports the rules of a lock, so a reader of the
locks can skip them. Three of their duties still bear on safety. A transport reports whether and how
often a request was sent, because a request without a response may have been executed. It hangs up
on a server that is no longer the primary. And it lets the lock examine each new connection before
a request uses it.
"""
