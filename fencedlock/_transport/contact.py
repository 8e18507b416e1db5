"""Whether a client has ever reached its server, which tells a wrong address from an outage.

Before the first response, a sign of a wrong address fails at once. A timeout, except in a TLS
handshake, and a server that is loading are retried. Afterwards, every failure is an outage.
"""


class Contact:
    """Remembers that a server has responded at the address that a client was given.

    It belongs to the function that creates the client's backends, so a forked child continues with
    what its parent has learned. Any thread may call :meth:`made`. There is no mutex, because the
    field is never cleared.

    Args:
        is_made: True for an address that does not come from the user, and so can't be mistyped.
    """

    def __init__(self, *, is_made: bool = False) -> None:
        self.is_made: bool = is_made

    def made(self) -> None:
        """Record that the server has responded. From now on, a failure is an outage."""
        self.is_made = True
