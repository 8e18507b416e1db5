"""S3Fence on SeaweedFS."""

import io
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from botocore.awsrequest import AWSResponse
from botocore.exceptions import ClientError, ConnectionClosedError, NoCredentialsError
from botocore.httpsession import URLLib3Session
from urllib3 import HTTPResponse

import fencedlock
from fencedlock import ConfigurationError, FencingToken, StaleTokenError
from fencedlock.fencing.s3 import RECENT, S3Fence
from tests.fencing.stores import Database
from tests.support.databases import s3_client
from tests.support.proxy import LOSE, Proxy

OLD, NEW = FencingToken("a", 5), FencingToken("a", 6)


@pytest.fixture
def database(new_database: Callable[[str], Database]) -> Database:
    return new_database("s3")


@pytest.fixture
def fence(database: Database) -> Iterator[S3Fence]:
    with closing(s3_client(database["port"])) as client:
        yield S3Fence(client, "shop", database["name"])


def test_put_rejects_stale_tokens_other_locks_and_unfenced_objects(fence: S3Fence) -> None:
    fence.put(OLD, b"one\ntwo")
    assert fence.check(NEW) == fence.check(NEW) == b"one\ntwo"
    fence.put(NEW, b"")
    with pytest.raises(StaleTokenError):
        fence.put(OLD, b"late")
    with pytest.raises(ConfigurationError, match="guarded by lock 'a'"):
        fence.put(FencingToken("b", 7), b"other", "a")
    assert fence.get("a") == b""
    fence._put("plain", b"{}")
    with pytest.raises(ConfigurationError, match="not written by an S3Fence"):
        fence.put(NEW, b"", "plain")


def test_update_fails_if_a_newer_token_is_checked_concurrently(fence: S3Fence) -> None:
    with pytest.raises(StaleTokenError):  # there is no object yet
        fence.update(OLD, lambda _: fence.check(NEW))
    with pytest.raises(StaleTokenError):
        fence.update(NEW, lambda _: fence.check(FencingToken("a", 7)))


@pytest.mark.parametrize(("attempts", "later"), [(1, 0), (2, 0), (2, RECENT - 1), (1, RECENT)])
def test_an_update_with_a_lost_response_is_applied_exactly_once(
    attempts: int, later: int, fence: S3Fence, database: Database
) -> None:
    with (
        closing(Proxy(int(database["port"]))) as wire,
        closing(s3_client(wire.port, attempts)) as client,
    ):

        def cut(reply: bytes) -> str | None:
            if b"200 OK" not in reply:
                return None
            wire.reply_rule = lambda _: None
            for _ in range(later):
                fence.check(NEW)
            wire.cut()
            return LOSE

        def append(data: bytes) -> bytes:
            wire.reply_rule = cut
            return data + b"x"

        remote = S3Fence(client, "shop", database["name"])
        if later < RECENT:
            assert remote.update(OLD, append) == b"x"
        else:
            with pytest.raises(fencedlock.BackendUnavailableError, match="not known"):
                remote.update(OLD, append)
    assert fence.get("a") == b"x"


@pytest.mark.parametrize("header", ["If-Match", "If-None-Match"])
def test_a_store_that_ignores_conditional_headers_is_detected(header: str, fence: S3Fence) -> None:
    def drop(request: Any, **_: object) -> None:
        del request.headers[header]

    fence._client.meta.events.register("before-sign.s3.PutObject", drop)
    with pytest.raises(fencedlock.BackendMisconfiguredError, match="ignores"):
        fence.put(OLD, b"x")
    assert fence.get("a") == b""


@pytest.mark.parametrize(
    ("status", "expected"), [(403, ClientError), (501, fencedlock.BackendMisconfiguredError)]
)
def test_an_error_does_not_count_as_support_for_conditional_writes(
    status: int, expected: type[Exception], fence: S3Fence
) -> None:
    def fail_the_probe(params: dict[str, Any], **_: object) -> None:
        if params["Key"].endswith(".fencedlock-probe") and "IfMatch" in params:
            response: Any = {"Error": {}, "ResponseMetadata": {"HTTPStatusCode": status}}
            raise ClientError(response, "PutObject")

    fence._client.meta.events.register("before-parameter-build.s3.PutObject", fail_the_probe)
    for _ in range(2):
        with pytest.raises(expected):
            fence.put(OLD, b"x")
    assert fence.get("a") == b""


def test_an_update_interrupted_before_its_body_is_retried_safely(
    fence: S3Fence, database: Database
) -> None:
    fence.put(OLD, b"kept")
    with closing(Proxy(int(database["port"]))) as wire, closing(s3_client(wire.port, 1)) as client:

        def break_off(request: bytes) -> str | None:
            if b'"recent"' not in request:
                return None
            wire.rule = lambda _: None
            wire.cut()
            return LOSE

        wire.rule = break_off
        S3Fence(client, "shop", database["name"]).update(NEW, lambda data: data + b"!")
    assert fence.get("a") == b"kept!"


def test_an_error_from_the_update_callback_propagates(fence: S3Fence) -> None:
    with pytest.raises(fence._client.exceptions.NoSuchKey):
        fence.update(OLD, lambda _: fence._client.get_object(Bucket="shop", Key="missing"))


def test_an_error_after_a_lost_response_reports_an_unknown_outcome(fence: S3Fence) -> None:
    def lose_the_response_and_the_bucket(**_: object) -> None:
        fence._bucket = "gone"
        raise ConnectionClosedError(endpoint_url="")

    fence.check(OLD)
    fence._client.meta.events.register("after-call.s3.PutObject", lose_the_response_and_the_bucket)
    with pytest.raises(fencedlock.BackendUnavailableError, match="not known"):
        fence.put(OLD, b"x")


def refusal(status: int, code: str) -> Any:
    body = f"<Error><Code>{code}</Code></Error>".encode()
    return AWSResponse("", status, {}, HTTPResponse(io.BytesIO(body), preload_content=False))


def intercept_puts(fence: S3Fence, respond: Callable[[Any], Any]) -> None:
    """Let a function respond in place of the store. If it returns None, the store gets the PUT."""
    fence._client.meta.events.register(
        "before-send.s3.PutObject", lambda request, **_: respond(request)
    )


def apply(request: Any) -> None:
    """Send a request to the store, and keep the response from boto3."""
    with closing(URLLib3Session()) as session:
        assert session.send(request).status_code == 200


def lose_one_response_then(fence: S3Fence, respond: Callable[[], Any]) -> list[Any]:
    """Apply the next PUT without a response. Return the list that will contain its request."""
    applied: list[Any] = []

    def intercept(request: Any) -> Any:
        if applied:
            return respond()
        apply(request)
        applied.append(request)
        raise ConnectionClosedError(endpoint_url="")

    intercept_puts(fence, intercept)
    return applied


@pytest.mark.parametrize(("status", "code"), [(400, "ExpiredToken"), (403, "AccessDenied")])
def test_a_refusal_of_the_retry_of_boto3_reports_an_unknown_outcome(
    status: int, code: str, fence: S3Fence
) -> None:
    fence.check(OLD)
    lose_one_response_then(fence, lambda: refusal(status, code))
    with pytest.raises(fencedlock.BackendUnavailableError, match=f"not known.*{code}"):
        fence.put(OLD, b"x")
    assert fence.get("a") == b"x"


STS_REFUSAL: Any = {"Error": {}, "ResponseMetadata": {"HTTPStatusCode": 403, "RetryAttempts": 0}}


@pytest.mark.parametrize(
    "error",
    [NoCredentialsError(), ClientError(STS_REFUSAL, "AssumeRole"), RuntimeError("still expired")],
    ids=lambda error: type(error).__name__,
)
def test_credentials_that_fail_before_the_retry_of_boto3_report_an_unknown_outcome(
    error: Exception, fence: S3Fence
) -> None:
    def fail_after_the_write(**_: object) -> None:
        if applied:
            raise error

    fence.check(OLD)
    applied = lose_one_response_then(fence, lambda: None)
    fence._client.meta.events.register("before-sign.s3.PutObject", fail_after_the_write)
    with pytest.raises(fencedlock.BackendUnavailableError, match="not known"):
        fence.put(OLD, b"x")
    assert fence.get("a") == b"x"


def test_an_unknown_error_of_a_gateway_reports_an_unknown_outcome(fence: S3Fence) -> None:
    def time_out(request: Any) -> Any:
        apply(request)
        return refusal(524, "Timeout")

    fence.check(OLD)
    intercept_puts(fence, time_out)
    with pytest.raises(fencedlock.BackendUnavailableError, match="not known"):
        fence.put(OLD, b"x")


def test_a_throttled_retry_of_boto3_does_not_hide_the_write(fence: S3Fence) -> None:
    fence.check(OLD)
    lose_one_response_then(fence, lambda: refusal(429, "TooManyRequests"))
    assert fence.update(OLD, lambda data: data + b"x") == fence.get("a") == b"x"


def test_a_write_that_is_refused_at_once_raises_the_error_of_boto3(fence: S3Fence) -> None:
    fence.check(OLD)
    intercept_puts(fence, lambda _: refusal(403, "AccessDenied"))
    with pytest.raises(ClientError, match="AccessDenied"):
        fence.put(OLD, b"x")


def assert_new_fences_can_write(fence: S3Fence) -> None:
    """The second fence finds the object that the probe of the first has left."""
    for data in (b"100", b"70"):
        S3Fence(fence._client, "shop", fence._prefix).put(OLD, data)
        assert fence.get("a") == data


@pytest.mark.parametrize(("status", "code"), [(501, "NotImplemented"), (400, "InvalidRequest")])
def test_a_store_that_refuses_content_md5_is_written_without_it(
    status: int, code: str, fence: S3Fence
) -> None:
    intercept_puts(
        fence, lambda request: refusal(status, code) if "Content-MD5" in request.headers else None
    )
    assert_new_fences_can_write(fence)


def test_a_passing_error_of_the_probe_does_not_turn_content_md5_off(fence: S3Fence) -> None:
    requests: list[Any] = []

    def refuse_the_first(request: Any) -> Any:
        requests.append(request)
        return refusal(400, "IncompleteBody") if len(requests) == 1 else None

    intercept_puts(fence, refuse_the_first)
    fence.put(OLD, b"x")
    assert "Content-MD5" in requests[-1].headers


def test_a_bucket_may_refuse_writes_without_a_condition(fence: S3Fence) -> None:
    def enforce(request: Any) -> Any:
        has_condition = "If-Match" in request.headers or "If-None-Match" in request.headers
        return None if has_condition else refusal(403, "AccessDenied")

    intercept_puts(fence, enforce)
    assert_new_fences_can_write(fence)
