"""Reads the URLs of lock servers: their syntax, and the options of Redis and of etcd.

URLs are not split by ``urllib``, because its errors may quote a password, and because it refuses a
list of hosts that contains an IPv6 address.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import parse_qsl, quote, unquote

from fencedlock._errors import ConfigurationError

_URL = re.compile(
    # There is no @ after the hosts. A password that is not percent-encoded could end there.
    r"([a-z][a-z0-9+.-]*)://(?:([^/?#]*)@)?([^/?#@]*)(/[^?#@]*)?(?:\?([^#@]*))?",
    re.IGNORECASE,
)
_HOST = re.compile(r"(\[[0-9a-f:.]+(?:%25[\w.~-]+)?\]|[\w.-]*)(?::([0-9]{1,5}))?", re.IGNORECASE)

_INVALID = (
    "this is not a valid URL of a lock server: write it as redis://host:6379/0, with a port from 1 "
    "to 65535, and an IPv6 address in brackets. Percent-encode each of : / ? # @ % & and blanks in "
    "a user name, a password and an option, as urllib.parse.quote(text, safe='') does"
)


class Host(NamedTuple):
    """One host of a URL."""

    name: str
    """An IPv6 address has no brackets here. Empty if the URL names no host."""
    port: int | None

    def __str__(self) -> str:
        name = f"[{quote(self.name, safe=':')}]" if ":" in self.name else self.name
        return name if self.port is None else f"{name}:{self.port}"


@dataclass(frozen=True, slots=True)
class Address:
    """The parts of a URL, decoded."""

    scheme: str
    hosts: tuple[Host, ...]
    """At least one host."""
    path: str
    user: str = field(repr=False)
    password: str = field(repr=False)
    options: dict[str, str] = field(repr=False)
    """The options in the query."""

    @property
    def shown(self) -> str:
        """The URL without its user, password and options. Only the option ``db`` is included."""
        database = self.options.get("db")
        return f"{self._server}{self.path}{f'?db={database}' if database else ''}"

    @property
    def _server(self) -> str:
        return f"{self.scheme}://{','.join(map(str, self.hosts))}"

    def error(self, problem: str) -> ConfigurationError:
        """Return an error about this URL. ``problem`` says what is wrong, and what to do."""
        return ConfigurationError(f"the URL {self._server!r} {problem}")

    def refuse_other_options(self, known: Collection[str], takes: str) -> None:
        """Raise ConfigurationError if the query has an option that is not known.

        ``takes`` says in the error which options the server has.
        """
        for name in self.options:
            if name not in known:
                # Another text may be the end of a password that is not percent-encoded.
                shown = f" {name}=" if re.fullmatch("[a-z_]+", name) else ""
                raise self.error(
                    f"has the unknown option{shown} in its query: {takes}, besides the settings of "
                    "fencedlock.connect() such as ttl="
                )


def parsed(url: str) -> Address:
    """Return the parts of a URL. White space around it is ignored.

    Raises ConfigurationError if the URL is not valid. The error does not quote it.
    """
    found = _URL.fullmatch(url.strip())
    if found is None:
        raise ConfigurationError(_INVALID)
    scheme, login, hosts, path, query = found.groups("")
    user, _, password = login.partition(":")
    return Address(
        scheme.lower(),
        tuple(map(_host, hosts.split(","))),
        unquote(path),
        unquote(user),
        unquote(password),
        dict(parse_qsl(query, keep_blank_values=True)),
    )


def _host(text: str) -> Host:
    found = _HOST.fullmatch(text)
    if found is None or not 0 < int(found[2] or 1) < 2**16:
        raise ConfigurationError(_INVALID)
    return Host(unquote(found[1].strip("[]")), int(found[2]) if found[2] else None)


def without_password(url: str) -> str:
    """Return the part of a valid URL that may be shown."""
    return parsed(url).shown
