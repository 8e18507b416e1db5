"""The URL syntax that all backends share. Each backend interprets the parts in its own folder.

``urllib`` is not used to split URLs, because its errors may quote a password, and because it
rejects a list of hosts that contains an IPv6 address.

Each pattern must take linear time, because no lease is renewed while it runs.
"""

import os
import re
from collections.abc import Collection, Hashable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import NamedTuple
from urllib.parse import parse_qsl, quote, unquote, urlencode

from fencedlock._token import excerpt
from fencedlock._transport.url_advice import invalid_url, wrong_separator
from fencedlock.errors import ConfigurationError

MAX_URL_CHARACTERS = 65_536
"""The limit of a URL and of a password. It has room for access tokens and certificates."""

MAX_HOSTS = 1000
"""The most servers that a client can list, or that must confirm a grant."""

QUOTES = tuple("\"'`\u2018\u2019\u201c\u201d")
"""What an env file, or text that is pasted from a document, can leave around a value."""

MAX_PLACE_CHARACTERS = 1024
"""The limit of one host, of the path and of a database's name. Many messages show these."""

_URL = re.compile(
    # No @ is allowed after the hosts, because it could be the end of an unencoded password.
    r"([a-z][a-z0-9+.-]*)://(?:([^/?#]*)@)?([^/?#@]*)(/[^?#@]*)?(?:\?([^#@]*))?",
    re.IGNORECASE,
)
_LIBPQ_URL = re.compile(
    # libpq also allows ? and # in a password, and @ and # in the value of an option. It would take
    # host?password=a@b for a login and the host b, so a login must not look like a query.
    r"(postgres[\w+-]*)://(?!(?>[^/]*?\?[a-z_]{3,}=)[^/]*@)(?>(?:([^/]*)@)?)([^/?@]*)"
    r"(/[^?@]*)?(?:\?(?![^=]*@)(.*))?",
    re.IGNORECASE,
)
_HOST = re.compile(
    r"(\[[0-9a-f:.]+(?:%25[\w.~-]+)?\]|[\w.-]*)(?::([0-9]{1,5}))?",
    re.IGNORECASE,
)
_LIBPQ_HOST = re.compile(
    # libpq also allows an empty port, and percent-encoding in any name, such as a socket's folder.
    r"(\[[0-9a-f:.]+(?:%25[\w.~-]+)?\]|%2F[^:]*|[\w.%-]*)(?::([0-9]{0,5}))?",
    re.IGNORECASE,
)

_SQLALCHEMY_SCHEME = re.compile(r"postgres(ql)?\+[\w-]+")
"""Matches a scheme that names a driver, such as ``postgresql+asyncpg``."""

_HOST_OPTION = re.compile(r"(\[.+\]|[^:]*):([0-9]*)")
"""Matches the value of a ``host=`` option that includes a port."""

_MASKS = ("***", "**********")
"""What ``str()`` shows instead of the password, in SQLAlchemy and in pydantic."""

_SECRET_OPTION = re.compile(r".*(password|secret)|scram_.*_key|listen_url")
"""Matches the options whose values are never shown. ``listen_url`` is parsed as a URL itself."""

_CREDENTIALS = re.compile(
    r"(pass((?!pass)[a-z])*|pwd)\s*=|\A(?>.*?://).*@", re.IGNORECASE | re.DOTALL
)
"""Finds the beginning of a password in a decoded part of a URL."""

_LOGIN = r"(?s:\A[^:]*:.*@)"
"""Matches a text that has a colon, and later an at sign."""

_PLACE_OPTIONS = ("db", "host", "hostaddr", "port", "dbname", "service")
"""The options that say where the locks are stored."""

_SERVER_OPTIONS = ("host", "hostaddr", "port", "service")
"""The options that say where the server is."""

_HOST_LISTS = ("host", "hostaddr", "port")
"""The options of libpq that have one value for each host."""

BOOLEANS = {"true": True, "1": True, "on": True, "false": False, "0": False, "off": False}

_ALIASES = {
    "valkey": "redis",
    "valkeys": "rediss",
    "valkey+sentinel": "redis+sentinel",
    "valkeys+sentinel": "rediss+sentinel",
    "valkey+cluster": "redis+cluster",
    "valkeys+cluster": "rediss+cluster",
    "valkey+quorum": "redis+quorum",
    "valkeys+quorum": "rediss+quorum",
    "valkey+unix": "unix",
    "redis+unix": "unix",
    "postgres": "postgresql",
}
"""Other spellings of schemes. The backends only see the scheme that an alias stands for."""


class Host(NamedTuple):
    """One host of a URL."""

    name: str
    """The host name, an IPv6 address without brackets, or a folder. Empty if there is none."""
    port: int | None

    def __str__(self) -> str:
        name = self.name
        if name.startswith(("/", "@")):  # a folder or an abstract socket
            name = quote(name, safe="")
        elif ":" in name:
            name = f"[{quote(name, safe=':')}]"
        return name if self.port is None else f"{name}:{self.port}"


@dataclass(frozen=True, slots=True)
class Address:
    """The decoded parts of a URL."""

    scheme: str
    hosts: tuple[Host, ...]
    """At least one host."""
    path: str
    user: str = field(repr=False)
    password: str = field(repr=False)
    options: dict[str, str] = field(repr=False)
    """The options in the query."""
    alias: str = ""
    """The scheme as it was written, if that is an alias of ``scheme``."""
    has_secret_query: bool = False
    """True if the query may contain a password, whose unencoded end would look like an option."""

    @property
    def shown(self) -> str:
        """The URL without its user, its password, and the options that do not name a place."""
        places = [
            f"{name}={self.options[name]}" for name in _PLACE_OPTIONS if self.options.get(name)
        ]
        return f"{self._server}{self.path}{'?' if places else ''}{'&'.join(places)}"

    @property
    def canonical(self) -> str:
        """Like :attr:`shown`, but the same for all aliases, and different for different places."""
        options = {name: _quoted(value) for name, value in self.options.items()}
        if self.scheme == "postgresql":
            for name, value in self._defaults_of_libpq().items():
                options[name] = options.get(name) or _quoted(value)
        return replace(self, alias="", path=_quoted(self.path), options=options).shown

    @property
    def server_and_user(self) -> Hashable:
        """Identifies what a password is valid for, which is the same for all databases."""
        path = ""
        if self.scheme == "unix":
            path = self.path
        elif self.scheme.endswith("+sentinel"):
            path = self.path.strip("/").partition("/")[0]  # the name of the service
        option = self.options.get
        user = option("user") or self.user or option("username", "")
        return self.scheme, self.hosts, path, user, *map(option, _SERVER_OPTIONS)

    @property
    def url(self) -> str:
        """A URL that :func:`parsed` turns into the same parts, including the password."""
        login = f"{quote(self.user, safe='')}:{quote(self.password, safe='')}@"
        query = urlencode(self.options, quote_via=quote, errors="surrogatepass")
        path = quote(self.path, errors="surrogatepass")
        url = f"{self._server}{path}{'?' if query else ''}{query}"
        return url.replace("://", f"://{login}", 1) if self.user or self.password else url

    def without_secrets(self) -> Address:
        """Return the address without its password, and without those in its options."""
        options = {name: text for name, text in self.options.items() if not _is_secret(name, text)}
        return replace(self, password="", options=options)

    def _defaults_of_libpq(self) -> dict[str, str]:
        """Return what libpq uses for the parts of the place that the address leaves out."""
        variable = os.environ.get
        user = self.options.get("user", self.user) or variable("PGUSER", "")
        has_database = self.options.get("dbname", self.path[1:])
        return {
            "host": "" if self.hosts[0].name else variable("PGHOST", ""),
            "hostaddr": variable("PGHOSTADDR", ""),
            "port": "" if self.hosts[0].port else variable("PGPORT", ""),
            "dbname": "" if has_database else variable("PGDATABASE", user),
            "service": variable("PGSERVICE", ""),
        }

    @property
    def _server(self) -> str:
        return f"{self.alias or self.scheme}://{','.join(map(str, self.hosts))}"

    def error(self, problem: str) -> ConfigurationError:
        """Return an error about this URL. ``problem`` says what is wrong, and what to do."""
        return ConfigurationError(f"the URL {excerpt(self._server)} {problem}")

    def flag(self, name: str, *, default: bool) -> bool:
        """Return the value of a boolean option, or raise ConfigurationError if it is invalid."""
        value = BOOLEANS.get(self.options.get(name, str(default)).lower())
        if value is None:
            raise self.error(f"has an invalid {name}= option: write {name}=true or {name}=false")
        return value

    def refuse_other_options(self, known: Collection[str], takes: str) -> None:
        """Raise ConfigurationError if the query has an option that is not in ``known``.

        ``takes`` is a phrase for the error message that lists the options of the server.
        """
        for name in self.options:
            if name not in known:
                raise self.error(
                    f"has the unknown option{self.shown_option(name)} in its query: {takes} the "
                    "settings of fencedlock.connect(), such as ttl="
                )

    def shown_option(self, name: str) -> str:
        """Return ``" name="``, or nothing if the name may be the end of an unencoded password."""
        is_harmless = re.fullmatch("[a-z_]{1,60}", name) and not self.has_secret_query
        return f" {name}=" if is_harmless else ""


def parsed(url: str) -> Address:
    """Split a URL into its parts, ignoring surrounding whitespace.

    Raises:
        ConfigurationError: The URL is invalid. The message does not quote the URL.
    """
    if len(url) > MAX_URL_CHARACTERS:
        raise ConfigurationError(
            f"the URL of the lock server must not be longer than {MAX_URL_CHARACTERS} characters, "
            f"but it has {len(url)}: check where its value comes from"
        )
    url = url.strip()
    if url.startswith(QUOTES):
        raise ConfigurationError(
            "the URL of the lock server begins with a quote: remove the quotes around it, which "
            "some readers of env files keep"
        )
    is_libpq = url.lower().startswith("postgres")
    found = (_LIBPQ_URL if is_libpq else _URL).fullmatch(url)
    if found is None or url.partition("?")[0].count("://") > 1:
        raise invalid_url(url)
    scheme, login, hosts, path, query = found.groups("")
    scheme = scheme.lower()
    names_driver = _SQLALCHEMY_SCHEME.fullmatch(scheme) is not None
    if is_libpq and not names_driver:
        query = query.replace("+", "%2B")  # A plus sign is a space for SQLAlchemy, but not libpq.
    user, _, password = login.partition(":")
    if _has_misplaced_password(login, hosts, path, query, is_libpq=is_libpq):
        raise wrong_separator(url)
    if password in _MASKS:
        raise ConfigurationError(
            "the URL of the lock server has asterisks instead of its password, because str() "
            "hides the password of SQLAlchemy's URL and pydantic's SecretStr: pass the URL object "
            "itself, or use get_secret_value(). If this is the real password, write each * as %2A"
        )
    usual_scheme = "postgresql" if names_driver else _ALIASES.get(scheme, scheme)
    address = Address(
        usual_scheme,
        tuple([_host(host, url, is_libpq=is_libpq) for host in hosts.split(",")]),
        unquote(path),
        unquote(user),
        unquote(password),
        options={},
        alias="" if scheme == usual_scheme else scheme,
        has_secret_query=re.search("password|secret|@", query) is not None,
    )
    address = replace(address, options=_options(address, query))
    _check_limits(address)
    return address


def number_or_text(text: str) -> int | float | str:
    """Convert the value of an option to a number, if it looks like one."""
    for kind in (int, float):
        with suppress(ValueError):
            return kind(text)
    return text


def _check_limits(address: Address) -> None:
    lists = [[host.name for host in address.hosts]]
    lists += [address.options.get(name, "").split(",") for name in _HOST_LISTS]
    if max(map(len, lists)) > MAX_HOSTS:
        raise address.error(f"lists more than {MAX_HOSTS} hosts: list fewer")
    others = [address.options.get(name, "") for name in _PLACE_OPTIONS if name not in _HOST_LISTS]
    if max(map(len, chain([address.path], others, *lists))) > MAX_PLACE_CHARACTERS:
        raise address.error(
            f"has a host, a path or a database of more than {MAX_PLACE_CHARACTERS} characters: "
            "shorten it"
        )


def _options(address: Address, query: str) -> dict[str, str]:
    """Return the options in a query, or raise ConfigurationError if one has two values."""
    values: dict[str, list[str]] = {}
    for name, value in parse_qsl(query, keep_blank_values=True):
        values.setdefault(name, []).append(value)
    if address.scheme == "postgresql":
        values |= _host_lists(address, values)
    for name, given in values.items():
        if len(set(given)) > 1:
            raise address.error(
                f"repeats the option{address.shown_option(name)} with different values: keep only "
                "one of them"
            )
    return {name: given[0] for name, given in values.items()}


def _host_lists(address: Address, values: dict[str, list[str]]) -> dict[str, list[str]]:
    """Translate SQLAlchemy's ``host=a:1&host=b:2`` to libpq's ``host=a,b&port=1,2``."""
    lists = {name: ",".join(values[name]) for name in _HOST_LISTS if name in values}
    hosts = lists.get("host", "").split(",")
    is_one_folder = len(hosts) == 1 and hosts[0].startswith("/")  # Its name may contain a colon.
    matches = [_HOST_OPTION.fullmatch(host) for host in hosts]
    if any(matches) and not is_one_folder:
        if "port" in lists:
            raise address.error("has a port both in host= and in port=: remove port=")
        pairs = zip(matches, hosts, strict=True)
        lists["host"] = ",".join([found[1].strip("[]") if found else host for found, host in pairs])
        lists["port"] = ",".join([found[2] if found else "" for found in matches])
    return {name: [joined] for name, joined in lists.items()}


def _has_misplaced_password(
    login: str, hosts: str, path: str, query: str, *, is_libpq: bool
) -> bool:
    """Return True if a typo may have put a password into a part of the URL that can be shown.

    Our messages, the drivers and the servers quote all parts that are not meant to be secret. A
    password only gets into such a part together with the separator that precedes it. So a part must
    contain no separator, unless it is percent-encoded, and even then nothing like a password.
    """
    user, has_password, _ = login.partition(":")
    parts = [(hosts, "="), (path, "[=&;:]" if is_libpq else "[=&;]")]
    if is_libpq:  # Only PostgreSQL quotes a user that it does not know.
        parts.append((user, "=" if has_password else r"[=;,@\s]|%3[Aa]"))
    for option in query.split("&"):
        name, _, value = option.partition("=")
        if name in ("user", "dbname"):
            parts.append((value, "[=:]"))
        elif not _SECRET_OPTION.fullmatch(name):
            parts.append((value, _LOGIN if name == "options" else f"=|{_LOGIN}"))
    if re.search(_LOGIN, unquote(hosts + path)):  # The whole login was percent-encoded.
        return True
    return any(
        re.search(separator, text) or _CREDENTIALS.search(unquote(text))
        for text, separator in parts
    )


def _is_secret(option: str, value: str) -> bool:
    if value and option == "listen_url":
        with suppress(ConfigurationError):
            listen_address = parsed(value)
            return listen_address.without_secrets() != listen_address
    return bool(value and _SECRET_OPTION.fullmatch(option))


def _quoted(text: str) -> str:
    return quote(text, safe="/,:", errors="surrogatepass")


def _host(text: str, url: str, *, is_libpq: bool) -> Host:
    found = (_LIBPQ_HOST if is_libpq else _HOST).fullmatch(text)
    if found is None or not 0 < int(found[2] or 1) < 2**16:
        raise invalid_url(url)
    return Host(unquote(found[1].strip("[]")), int(found[2]) if found[2] else None)


def without_password(url: str) -> str:
    """Return a valid URL without its credentials, for logs and error messages."""
    return parsed(url).shown
