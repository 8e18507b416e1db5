"""WSGIFencing, ASGIFencing, and the client hooks TokenHeader and raise_if_stale()."""

import asyncio
import contextlib
import http.client
import io
import json
import multiprocessing
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterable, Iterator, MutableMapping
from multiprocessing.connection import Connection
from typing import Any
from unittest.mock import ANY
from urllib.parse import urlsplit
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

import httpx
import pytest
import requests
import uvicorn
import werkzeug.test

import fencedlock
import fencedlock.asyncio
from fencedlock import FencingToken, NotOwnedError, StaleTokenError
from fencedlock.fencing.http import (
    ENVIRON_KEY,
    HEADER,
    ASGIFencing,
    TokenHeader,
    WSGIFencing,
    raise_if_stale,
)
from fencedlock.fencing.memory import MonotonicFence
from tests.support.servers import RedisServer
from tests.support.waiting import eventually

OLD, NEW = FencingToken("orders/42", 5), FencingToken("orders/42", 6)


@pytest.mark.parametrize(
    "value", ["5", "5@%00", "1@a,2@a", pytest.param("5@" + "a" * 3000, id="long")]
)
def test_an_invalid_token_header_gets_400(value: str) -> None:
    statuses = []
    environ = {"REQUEST_METHOD": "POST", "HTTP_FENCING_TOKEN": value}
    WSGIFencing(lambda *_: [], None)(environ, lambda status, *_: statuses.append(status))
    assert statuses == ["400 Bad Request"]


class Service:
    """A service for WSGI and for ASGI that records the tokens of the orders that it accepts."""

    def __init__(self) -> None:
        self.accepted: list[FencingToken | None] = []
        self.error: Exception | None = None

    def wsgi(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        if self.error:
            raise self.error
        self.accepted.append(environ.get(ENVIRON_KEY))
        start_response("200 OK", [("Content-Type", "text/plain")])
        return [b"done"]

    async def asgi(self, scope: MutableMapping[str, Any], _: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            return
        if self.error:
            raise self.error
        self.accepted.append(scope.get("state", {}).get("fencing_token"))
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"done"})


class _Quiet(WSGIRequestHandler):
    def log_message(self, *_: Any) -> None:
        pass


class _Threaded(WSGIServer):
    """A server that handles each request in a thread of its own, as services do."""

    def process_request(self, request: Any, client_address: Any) -> None:
        def handle() -> None:
            self.finish_request(request, client_address)
            self.shutdown_request(request)

        threading.Thread(target=handle, daemon=True).start()


@contextlib.contextmanager
def serving_wsgi(app: Any) -> Iterator[str]:
    with make_server("127.0.0.1", 0, app, server_class=_Threaded, handler_class=_Quiet) as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.01], daemon=True)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()
        thread.join()


@contextlib.contextmanager
def serving_asgi(app: Any) -> Iterator[str]:
    with socket.socket() as listening:
        listening.bind(("127.0.0.1", 0))
        server = uvicorn.Server(
            uvicorn.Config(app, log_level="critical", lifespan="off", ws="none")
        )
        thread = threading.Thread(target=server.run, kwargs={"sockets": [listening]}, daemon=True)
        thread.start()
        eventually(lambda: server.started)
        yield f"http://127.0.0.1:{listening.getsockname()[1]}/"
        server.should_exit = True
        thread.join()


@pytest.fixture(params=["wsgi", "asgi"])
def serve(request: pytest.FixtureRequest) -> Callable[..., Any]:
    """A function that serves a Service behind the middleware."""

    def start(service: Service, fence: MonotonicFence | None = None, **options: Any) -> Any:
        if request.param == "wsgi":
            return serving_wsgi(WSGIFencing(service.wsgi, fence, **options))
        return serving_asgi(ASGIFencing(service.asgi, fence, **options))

    return start


def post(url: str, token: FencingToken | None) -> httpx.Response:
    return httpx.post(url, headers={} if token is None else {HEADER: str(token)}, timeout=20)


def _raw_request(
    url: str, method: str, headers: dict[str, str] | None = None
) -> tuple[int, str | None]:
    """Send a request, and return the status and content type of the response.

    httpx can't be used, because it converts methods to upper case and can't send a wrong length.
    """
    host, _, port = urlsplit(url).netloc.partition(":")
    connection = http.client.HTTPConnection(host, int(port), timeout=20)
    with contextlib.closing(connection):
        connection.request(method, "/", headers=headers or {})
        response = connection.getresponse()
        return response.status, response.headers["Content-Type"]


class TestMiddleware:
    def test_a_stale_token_gets_409_with_problem_details(self, serve: Callable[..., Any]) -> None:
        service = Service()
        with serve(service, MonotonicFence()) as url:
            assert [post(url, token).status_code for token in (OLD, OLD, NEW)] == [200, 200, 200]
            refused = post(url, OLD)
        assert refused.status_code == 409
        assert refused.headers["Content-Type"] == "application/problem+json"
        problem = refused.json()
        assert (problem["status"], problem["lock"], problem["presented"], problem["stored"]) == (
            409,
            "orders/42",
            5,
            6,
        )
        assert "is stale" in problem["detail"]
        assert service.accepted == [OLD, OLD, NEW]

    def test_post_requires_a_token_but_get_does_not(self, serve: Callable[..., Any]) -> None:
        service = Service()
        with serve(service, MonotonicFence()) as url:
            refused = post(url, None)
            assert (refused.status_code, refused.json()["title"]) == (428, "Precondition Required")
            assert HEADER in refused.json()["detail"]
            assert httpx.get(url).status_code == 200
            post(url, NEW)
            assert httpx.get(url, headers={HEADER: str(OLD)}).status_code == 409, (
                "a token that comes is checked"
            )
        assert service.accepted == [None, NEW]

    def test_malformed_and_duplicate_headers_get_400(self, serve: Callable[..., Any]) -> None:
        service = Service()
        with serve(service, MonotonicFence()) as url:
            refused = httpx.post(url, headers={HEADER: "5"})
            assert (refused.status_code, refused.json()["status"]) == (400, 400)
            assert httpx.request("LOCK", url).status_code == 428, "all but the safe methods"
            assert httpx.head(url, headers={HEADER: "5"}).status_code == 400
            twice = [(HEADER, str(OLD)), (HEADER, str(NEW))]
            assert httpx.post(url, headers=twice).status_code == 400
        assert service.accepted == []

    def test_a_token_of_another_lock_gets_400(self, serve: Callable[..., Any]) -> None:
        service = Service()
        with serve(service, MonotonicFence(), resource=lambda _: "the ledger") as url:
            assert post(url, OLD).status_code == 200
            assert post(url, FencingToken("another", 9)).status_code == 400

    def test_the_methods_option_selects_which_requests_need_a_token(
        self, serve: Callable[..., Any]
    ) -> None:
        service = Service()
        with serve(service, MonotonicFence(), methods={"GET"}) as url:
            assert post(url, None).status_code == 200
            assert httpx.get(url).status_code == 428

    @pytest.mark.parametrize("name", ["post", "POST", "Post"])
    def test_methods_are_case_insensitive(self, name: str, serve: Callable[..., Any]) -> None:
        service = Service()
        with serve(service, MonotonicFence(), methods=[name]) as url:
            assert [httpx.request(method, url).status_code for method in ("POST", "PUT")] == [
                428,
                200,
            ]
            assert _raw_request(url, "post")[0] == 428, "many services take it for POST"
        with serve(service) as url:
            assert _raw_request(url, "get")[0] == 200, "as safe as GET"

    def test_a_stale_token_error_from_the_app_becomes_409(self, serve: Callable[..., Any]) -> None:
        service = Service()
        service.error = StaleTokenError(
            "the row has seen 6", presented=5, stored=6, lock="orders/42"
        )
        with serve(service) as url:
            refused = post(url, OLD)
        assert (refused.status_code, refused.json()["stored"]) == (409, 6)


def test_asgi_does_not_replace_a_response_that_has_started() -> None:
    sent: list[MutableMapping[str, Any]] = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        raise StaleTokenError("late", presented=1, stored=2)

    async def send(message: MutableMapping[str, Any]) -> None:
        sent.append(message)

    scope = {
        "type": "http",
        "method": "POST",
        "headers": [(b"fencing-token", str(OLD).encode())],
    }
    with pytest.raises(StaleTokenError):
        asyncio.run(ASGIFencing(app, None)(scope, None, send))  # type: ignore[arg-type]
    assert [message["type"] for message in sent] == ["http.response.start"]


def test_asgi_passes_non_http_scopes_through() -> None:
    seen = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        seen.append(scope["type"])

    asyncio.run(ASGIFencing(app, None)({"type": "websocket"}, None, None))  # type: ignore[arg-type]
    assert seen == ["websocket"]


def test_wsgi_replaces_an_unsent_response_with_409() -> None:
    """Gunicorn would send the headers of both responses, and httpx would raise ``exc_info``."""

    def app(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        start_response("200 OK", [])
        raise StaleTokenError("late", presented=1, stored=2)

    begun: list[Any] = []
    environ = {"REQUEST_METHOD": "POST", "HTTP_FENCING_TOKEN": str(OLD)}
    WSGIFencing(app, None)(environ, lambda *arguments: begun.append(arguments))
    assert begun == [("409 Conflict", ANY)]


@pytest.mark.parametrize("caller", ["httpx", "werkzeug", "httpx-asgi"])
def test_a_test_client_gets_refusals_as_responses(caller: str) -> None:
    wsgi = WSGIFencing(Service().wsgi, MonotonicFence())
    asgi = ASGIFencing(Service().asgi, MonotonicFence())

    async def post_asgi(headers: dict[str, str]) -> int:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(asgi)) as http:
            return (await http.post("http://shop/", headers=headers)).status_code

    def status_of(headers: dict[str, str]) -> int:
        if caller == "httpx-asgi":
            return asyncio.run(post_asgi(headers))
        if caller == "werkzeug":
            return werkzeug.test.Client(wsgi).post("/", headers=headers).status_code
        with httpx.Client(transport=httpx.WSGITransport(wsgi)) as http:
            return http.post("http://shop/", headers=headers).status_code

    sent = [{HEADER: str(NEW)}, {HEADER: str(OLD)}, {HEADER: "5"}, {}]
    assert [status_of(headers) for headers in sent] == [200, 409, 400, 428]


@pytest.mark.parametrize("style", ["generator", "write", "error page"])
def test_wsgi_serves_each_style_of_application(style: str) -> None:
    def generate(_: Any, start_response: Callable[..., Any]) -> Iterable[bytes]:
        start_response("201 Created", [])
        yield b"one two"

    def write(_: Any, start_response: Callable[..., Any]) -> Iterable[bytes]:
        send = start_response("201 Created", [])
        send(b"one")
        send(b" ")
        return [b"two"]

    def replace(_: Any, start_response: Callable[..., Any]) -> Iterable[bytes]:
        start_response("200 OK", [])
        start_response("201 Created", [], exc_info=(ValueError, ValueError(), None))
        return [b"one two"]

    app = {"generator": generate, "write": write, "error page": replace}[style]
    with serving_wsgi(WSGIFencing(app, None)) as url:
        response = post(url, OLD)
    assert (response.status_code, response.text) == (201, "one two")


def test_wsgi_does_not_replace_a_response_that_was_written() -> None:
    def app(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        start_response("200 OK", [])(b"one")
        raise StaleTokenError("late", presented=1, stored=2)

    sent: list[Any] = []

    def start_response(status: str, *_: Any) -> Callable[[bytes], None]:
        sent.append(status)
        return sent.append

    with pytest.raises(StaleTokenError):
        WSGIFencing(app, None)({"REQUEST_METHOD": "GET"}, start_response)
    assert sent == ["200 OK", b"one"]


def test_wsgi_closes_a_response_whose_headers_the_server_refuses() -> None:
    body = io.BytesIO()

    def app(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        start_response("200 OK", [("Bad Name", "")])
        return body

    def refuse(*_: Any) -> None:
        raise ValueError("invalid header")

    with pytest.raises(ValueError, match="invalid header"):
        WSGIFencing(app, None)({"REQUEST_METHOD": "GET"}, refuse)
    assert body.closed


def test_wsgi_returns_the_response_iterable_unchanged() -> None:
    """The response may be an endless stream, and the server is responsible for closing it."""
    response = iter([b"tick"])
    environ = {"REQUEST_METHOD": "POST", "HTTP_FENCING_TOKEN": str(OLD)}
    assert WSGIFencing(lambda *_: response, MonotonicFence())(environ, lambda *_: None) is response


def test_the_middleware_accepts_a_custom_fence(serve: Callable[..., Any]) -> None:
    class Ledger:
        def check(self, token: FencingToken, resource: str | None = None) -> None:
            if token < NEW:
                raise StaleTokenError(f"{resource} is newer", presented=int(token), stored=6)

    service = Service()
    with serve(service, Ledger(), resource=lambda _: "the ledger") as url:
        assert [post(url, token).status_code for token in (OLD, NEW)] == [409, 200]
    assert service.accepted == [NEW]


def test_guard_rejects_a_token_that_went_stale_after_the_middleware() -> None:
    fence, balances = MonotonicFence(), {"a": 100}

    def app(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        fence.check(NEW)  # a newer request overtakes this one
        with fence.guard(environ[ENVIRON_KEY]):
            balances["a"] -= 30
        raise AssertionError("the guard let a stale token in")

    begun: list[Any] = []
    environ = {"REQUEST_METHOD": "POST", "HTTP_FENCING_TOKEN": str(OLD)}
    WSGIFencing(app, fence)(environ, lambda *arguments: begun.append(arguments))
    assert (begun[0][0], balances) == ("409 Conflict", {"a": 100})


def test_asgi_state_does_not_leak_a_token_to_the_next_request() -> None:
    seen: list[Any] = []

    async def app(scope: Any, _: Any, __: Any) -> None:
        seen.append(scope["state"].get("fencing_token"))

    state: dict[str, Any] = {}
    for method, headers in (
        ("POST", [(b"fencing-token", str(OLD).encode())]),
        ("GET", []),
    ):
        scope = {"type": "http", "method": method, "headers": headers, "state": state}
        asyncio.run(ASGIFencing(app, None)(scope, None, None))  # type: ignore[arg-type]
    assert seen == [OLD, None]


def test_a_wrong_lock_error_from_the_app_becomes_400(
    serve: Callable[..., Any],
) -> None:
    service, fence = Service(), MonotonicFence()
    fence.check(OLD)
    with pytest.raises(fencedlock.ConfigurationError) as caught:
        fence.check(FencingToken("another", 9), "orders/42")
    service.error = caught.value
    with serve(service) as url:
        assert post(url, FencingToken("another", 9)).status_code == 400


@pytest.mark.parametrize("middleware", [ASGIFencing, WSGIFencing])
def test_the_fence_has_no_default(middleware: Any) -> None:
    with pytest.raises(TypeError, match="'fence'"):
        middleware(lambda *_: [])


@pytest.mark.parametrize("middleware", [ASGIFencing, WSGIFencing])
def test_a_resource_without_a_fence_is_refused(middleware: Any) -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="has no effect with fence=None"):
        middleware(None, fence=None, resource=lambda _: "x")


@pytest.mark.parametrize("middleware", [ASGIFencing, WSGIFencing])
@pytest.mark.parametrize(
    "methods",
    ["POST", b"PUT", 5, [""], ["POST "], [b"POST"], [None], ["PO ST"], ["POST,PUT"], ["POST\n"]],
)
def test_an_invalid_methods_option_is_rejected(middleware: Any, methods: Any) -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="methods must be"):
        middleware(None, fence=None, methods=methods)


@pytest.mark.parametrize("method", ["GET", "HEAD", "OPTIONS", "QUERY", "TRACE"])
def test_a_safe_method_needs_no_token(method: str) -> None:
    app = WSGIFencing(lambda *_: [b"served"], None)
    assert list(app({"REQUEST_METHOD": method}, lambda *_: None)) == [b"served"]


def test_methods_may_come_from_an_iterator() -> None:
    app = WSGIFencing(lambda *_: [], None, methods=iter(["post"]))  # type: ignore[arg-type]
    for _ in range(2):
        begun: list[Any] = []
        app({"REQUEST_METHOD": "POST"}, lambda *arguments, begun=begun: begun.append(arguments))
        assert begun[0][0] == "428 Precondition Required"


class TestClients:
    def test_the_client_hooks_work_with_httpx_and_requests(
        self, serve: Callable[..., Any], client: fencedlock.Client, name: str
    ) -> None:
        service, lock = Service(), fencedlock.RLock(name, client=client)
        send = TokenHeader(lock)
        hooks: dict[str, list[Any]] = {"response": [raise_if_stale]}
        with serve(service, fence := MonotonicFence()) as url, requests.Session() as session:
            with lock as token:
                with httpx.Client(event_hooks={"request": [send], **hooks}) as http:
                    assert http.post(url).status_code == 200
                assert session.post(url, auth=send).status_code == 200
                assert asyncio.run(self.post_async(url, send)) == 200
                fence.check(FencingToken(name, int(token) + 1))
                with (
                    httpx.Client(event_hooks={"request": [send], **hooks}) as http,
                    pytest.raises(StaleTokenError) as caught,
                ):
                    http.post(url)
                with pytest.raises(StaleTokenError):
                    session.post(url, auth=send, hooks={"response": raise_if_stale})
            with pytest.raises(NotOwnedError):
                session.post(url, auth=send)
            with pytest.raises(TypeError, match="a lock or a FencingToken"):
                TokenHeader("orders/42")  # type: ignore[arg-type]
            assert session.post(url, auth=TokenHeader(token)).status_code == 409
        assert (caught.value.presented, caught.value.stored, caught.value.token) == (
            int(token),
            int(token) + 1,
            token,
        )
        assert service.accepted == [token] * 3

    @pytest.mark.parametrize("cls", ["Lock", "FairLock"])
    def test_token_header_accepts_sync_and_async_locks(
        self, cls: str, client: fencedlock.Client, name: str
    ) -> None:
        async def main() -> None:
            lock = getattr(fencedlock.asyncio, cls)(name, client=client)
            async with lock as token:
                request = TokenHeader(lock)(httpx.Request("GET", "http://localhost"))
                assert request.headers[HEADER] == str(token)

        asyncio.run(main())
        with getattr(fencedlock, cls)(name, client=client):
            lock = fencedlock.Lock(f"{name}/2", client=client)
            with lock:
                request = TokenHeader(lock)(httpx.Request("GET", "http://localhost"))
                assert request.headers[HEADER] == str(lock.token)

    async def post_async(self, url: str, send: TokenHeader) -> int:
        async with httpx.AsyncClient(auth=send) as http:
            response = await http.post(url)
            raise_if_stale(response)
            return response.status_code

    def test_a_stale_token_is_reported_even_if_its_number_is_unknown(self) -> None:
        """The service may have got the error from a Celery task, which keeps only the message."""
        problem = {"type": "urn:fencedlock:stale-token", "lock": None, "presented": None}
        headers = {"Content-Type": "application/problem+json"}
        with pytest.raises(StaleTokenError):
            raise_if_stale(httpx.Response(409, json=problem, headers=headers))

    def test_raise_if_stale_ignores_unrelated_responses(self) -> None:
        raise_if_stale(httpx.Response(200))
        raise_if_stale(httpx.Response(409, text="edit conflict"))
        for content in (
            b"no json",
            b"[]",
            b'{"type": "urn:fencedlock:stale-token", "lock": 5, "presented": "x"}',
        ):
            raise_if_stale(
                httpx.Response(
                    409, content=content, headers={"Content-Type": "Application/Problem+JSON"}
                )
            )
        raise_if_stale(
            httpx.Response(
                409,
                content=json.dumps({"type": "about:blank"}),
                headers={"Content-Type": "application/problem+json"},
            )
        )


def order_while_frozen(parent: Connection, lock_url: str, name: str, service_url: str) -> None:
    with (
        fencedlock.connect(lock_url, ttl=0.4) as client,
        contextlib.suppress(fencedlock.LockLostError),
        fencedlock.FairLock(name, client=client) as token,
    ):
        parent.send(int(token))
        parent.recv()
        response = httpx.post(service_url, headers={HEADER: str(token)}, timeout=20)
        parent.send((response.status_code, response.json()))


def test_a_client_that_was_frozen_past_its_lease_gets_409(
    serve: Callable[..., Any], server: RedisServer, client: fencedlock.Client, name: str
) -> None:
    service = Service()
    spawn = multiprocessing.get_context("spawn")
    ours, theirs = spawn.Pipe()
    with serve(service, MonotonicFence()) as url:
        frozen = spawn.Process(
            target=order_while_frozen, args=(theirs, server.url, name, url), daemon=True
        )
        frozen.start()
        assert ours.poll(60)
        stale = ours.recv()
        assert frozen.pid is not None
        os.kill(frozen.pid, signal.SIGSTOP)
        with fencedlock.FairLock(
            name, client=client
        ) as token:  # as soon as the frozen client's lease has ended
            assert post(url, token).status_code == 200
            os.kill(frozen.pid, signal.SIGCONT)
            ours.send("go on")
            assert ours.poll(60)
            status, problem = ours.recv()
        frozen.join()
    assert (status, problem["presented"], problem["stored"]) == (409, stale, int(token))
    assert service.accepted == [token]


def test_concurrent_asgi_requests_do_not_share_state() -> None:
    """Some servers pass the same state dict to all requests of a connection."""
    seen: dict[str, Any] = {}

    async def app(scope: Any, _: Any, __: Any) -> None:
        await asyncio.sleep(0)
        seen[scope["path"]] = scope["state"]["fencing_token"]

    async def both() -> None:
        state: dict[str, Any] = {}
        await asyncio.gather(
            *(
                ASGIFencing(app, None)(
                    {
                        "type": "http",
                        "method": "POST",
                        "path": path,
                        "headers": [(b"fencing-token", str(token).encode())],
                        "state": state,
                    },
                    None,  # type: ignore[arg-type]
                    None,  # type: ignore[arg-type]
                )
                for path, token in (("/old", OLD), ("/new", NEW))
            )
        )

    asyncio.run(both())
    assert seen == {"/old": OLD, "/new": NEW}
