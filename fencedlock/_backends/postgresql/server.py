"""The state that all locks of one client share on PostgreSQL, and the sending of requests."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from fencedlock._backends.contact import Contact
from fencedlock._backends.floors import Floors
from fencedlock._backends.postgresql import refusals
from fencedlock._backends.postgresql.connection import BrokenConnectionError, Connection
from fencedlock._backends.postgresql.listener import Listening
from fencedlock._backends.postgresql.pool import Loan, Pool
from fencedlock._backends.postgresql.refusals import StatementError
from fencedlock._backends.postgresql.schema import DDL
from fencedlock._backends.postgresql.settings import Settings
from fencedlock._backends.server_time import MAX_LATE, ServerTime, clock_jump_error
from fencedlock._core.backend import BackendSettings
from fencedlock._errors import BackendError, BackendUnavailableError
from fencedlock._platform.clock import now_seconds

_READ_COMMITTED = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; "

Statements = Callable[[int], str]
"""Returns the SQL of a request, given its deadline in µs of server time."""


class Reply(NamedTuple):
    """The server's reply to a request."""

    values: list[str]
    """The value of each SELECT."""
    asked_at: float
    """The local time just before the request was sent."""
    is_replayed: bool = False
    """True if an earlier copy got no response. The server may have run it, or may still do so."""


class Server:
    """The connections, the clock estimate and the floors of one client.

    Any thread may call the methods. ``floors`` is replaced only before the first request, and
    ``_prefix`` only ever changes to one value, so there is no mutex.
    """

    def __init__(self, own: Settings, settings: BackendSettings, contact: Contact) -> None:
        self.settings: Settings = own
        self.namespace: str = settings.namespace
        self.lock_delay_seconds: float = settings.lock_delay_seconds
        self.time: ServerTime = ServerTime()
        self.floors: Floors = Floors()
        self.pool: Pool = Pool(own.target, self._open)
        self.listening: Listening = Listening(own, settings.socket_timeout_seconds, self.value)
        self._timeout_seconds = settings.socket_timeout_seconds
        self._contact = contact
        self._prefix = ""
        """What precedes each request if the database's default isolation level is a higher one."""

    def inherit(self, parent: Server) -> None:
        """In a forked child, continue with the floors of the parent process."""
        self.floors = parent.floors.inherited()

    def _open(self) -> Connection:
        connection = Connection.open(
            self.settings.target, self._timeout_seconds, was_reached=self._contact.is_made
        )
        self._contact.made()
        # This may be another server, whose clock is behind. Its tokens must exceed all that the
        # previous server may have issued, even to other clients.
        self.floors.lift_all(self.time.earliest_us())
        self.time.learn_time(connection.hello.server_us, connection.hello.asked_at)
        return connection

    def value(self, sql: str, timeout_seconds: float) -> str:
        """Run one SELECT that needs no deadline, and return its value."""
        return self.ask(lambda _deadline_us: sql, timeout_seconds).values[0]

    def ask(
        self,
        statements: Statements,
        timeout_seconds: float,
        attempts: int = 1,
        *,
        is_urgent: bool = False,
    ) -> Reply:
        """Send a request, which must be safe to repeat, and return the reply.

        Args:
            statements: Makes the request.
            timeout_seconds: How long each attempt may take.
            attempts: How often to try if the server does not respond. A connection that breaks
                after it has been idle does not count, because a new one will probably work.
            is_urgent: True if the request must not queue behind others.

        Raises:
            BackendError: The server has refused the request, or has not responded.
        """
        began_at = now_seconds()
        is_replayed = False
        may_reconnect = True
        while True:
            loan = Loan(timeout_seconds, is_urgent=is_urgent)
            try:
                reply = self._converse(self.pool.take(loan), statements, loan)
                return reply._replace(is_replayed=True) if is_replayed else reply
            except BackendUnavailableError as error:
                is_replayed = is_replayed or error.sent
                if error.sent:
                    self.pool.discard_idle()
                if isinstance(error, BrokenConnectionError) and may_reconnect and not loan.is_new:
                    may_reconnect = False
                    timeout_seconds = max(0.0, loan.until - now_seconds())
                    continue
                attempts -= 1
                if attempts == 0 or error.is_final:
                    error.record_attempt(sent=is_replayed, asked_at=began_at)
                    raise
            except BackendError as error:
                error.record_attempt(sent=is_replayed)
                raise
            finally:
                try:
                    self.pool.give_back(loan)
                finally:
                    loan.is_over = True

    def _converse(self, connection: Connection, statements: Statements, loan: Loan) -> Reply:
        """Send a request, and again after each refusal that the client can remedy."""
        until = loan.until
        late = 0
        has_installed = False
        installation_error = None
        while True:
            asked_at = now_seconds()
            sql = self._prefix + statements(self.time.server_us(until))
            try:
                values = connection.query(sql, until)
            except StatementError as error:
                if error.sqlstate == refusals.WRONG_ISOLATION and not sql.startswith("SET"):
                    self._prefix = _READ_COMMITTED
                elif error.sqlstate in refusals.NOT_INSTALLED and not has_installed:
                    # Even if this fails, another role may have succeeded in the meantime.
                    has_installed = True
                    installation_error = self._install(connection)
                    until = now_seconds() + loan.timeout_seconds
                elif error.sqlstate in refusals.NOT_INSTALLED and installation_error:
                    raise installation_error from None
                else:
                    raise self._refused(error, connection) from None
                continue
            # The statements run in order, so the last one is late if any is.
            if not values[-1].startswith("late "):
                return Reply(values, asked_at)
            self.time.learn_time(int(values[-1].split()[1]), asked_at)
            late += 1
            if late == MAX_LATE:
                raise clock_jump_error()
            if now_seconds() >= until:
                # Earlier statements of the request may have had their effect.
                raise refusals.no_response(self.settings.target)

    def _install(self, connection: Connection) -> BackendError | None:
        """Create the tables and functions. Return the error if the server refuses."""
        try:
            connection.query(_READ_COMMITTED + DDL, now_seconds() + self._timeout_seconds)
        except StatementError as error:
            return refusals.of_installation(error, self.settings.target, connection.hello.role)
        return None

    def _refused(self, error: StatementError, connection: Connection) -> BackendError:
        target = self.settings.target
        if error.sqlstate != refusals.READ_ONLY:
            return refusals.of_statement(error, target, connection.hello.role)
        connection.close()  # After a failover, a new connection may lead to the new primary.
        return refusals.of_standby(target, was_reached=True)
