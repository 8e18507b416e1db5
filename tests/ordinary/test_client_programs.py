"""Programs that call an API on the loopback interface, or a mock of one."""

import asyncio
import io
import json
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest import mock

import boto3
import httpx
import openai
import pandas as pd
import requests
import tenacity
from botocore.response import StreamingBody
from botocore.stub import Stubber

from tests.ordinary.twice import gives


class FileList(BaseHTTPRequestHandler):
    """Lists the files a, b and c on two pages, in the format of OpenAI's API."""

    def do_GET(self):
        ids = "c" if "after=b" in self.path else "ab"
        body = json.dumps({"data": [{"id": each} for each in ids], "has_more": ids != "c"})
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_arguments):
        pass


@contextmanager
def api():
    with (
        mock.patch.dict(os.environ, no_proxy="127.0.0.1", AWS_EC2_METADATA_DISABLED="true"),
        ThreadingHTTPServer(("127.0.0.1", 0), FileList) as server,
    ):
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@contextmanager
def stubbed_s3():
    session = boto3.Session("key", "secret", region_name="us-east-1")
    with api() as url, closing(session.client("s3", endpoint_url=url)) as s3, Stubber(s3) as stub:
        yield stub


def ids(response):
    return [file["id"] for file in response.json()["data"]]


@gives([["a", "b"], ["c"]] * 3, using=api)
def test_a_limited_function_returns_responses_of_requests(locks, url):
    @locks.limited("api", 2)
    def get(path):
        return requests.get(url + path, timeout=60)

    with ThreadPoolExecutor(4) as pool:
        return [ids(response) for response in pool.map(get, ["/", "/?after=b"] * 3)]


@gives([["a", "b"], ["c"]], using=api)
async def test_a_limited_coroutine_returns_responses_of_httpx(locks, url):
    async with httpx.AsyncClient(base_url=url) as client:

        @locks.limited("api", 1)
        async def get(path):
            return await client.get(path)

        return [ids(response) for response in await asyncio.gather(get("/"), get("/?after=b"))]


@gives((["a", "b"], True), using=api)
def test_a_limited_function_returns_a_page_of_an_sdk(locks, url):
    with openai.OpenAI(base_url=url, api_key="key") as client:

        @locks.limited("api", 2)
        def first_page():
            return client.files.list()

        page = first_page()
        return [file.id for file in page.data], page.has_next_page()


@gives((["a", "b"], True), using=api)
async def test_a_limited_coroutine_returns_a_page_of_an_async_sdk(locks, url):
    async with openai.AsyncOpenAI(base_url=url, api_key="key") as client:

        @locks.limited("api", 2)
        async def first_page():
            return await client.files.list()

        page = await first_page()
        return [file.id for file in page.data], page.has_next_page()


@gives(("a", ["a", "b", "c"]), using=api)
def test_a_limited_generator_of_pages_is_closed_early_and_then_read_in_full(locks, url):
    with openai.OpenAI(base_url=url, api_key="key") as client:

        @locks.limited("api", 1)
        def files():
            yield from client.files.list()

        with closing(files()) as stream:
            first = next(stream)
        return first.id, [file.id for file in files()]


@gives(["a", "b"], using=stubbed_s3)
def test_a_decorated_generator_reads_a_paginator_of_boto3(locks, stub):
    more = {"IsTruncated": True, "NextContinuationToken": "next"}
    stub.add_response("list_objects_v2", {"Contents": [{"Key": "a"}], **more})
    stub.add_response("list_objects_v2", {"Contents": [{"Key": "b"}]})

    @locks.exclusive("buckets/{bucket}")
    def keys(bucket):
        pages = stub.client.get_paginator("list_objects_v2").paginate(Bucket=bucket)
        yield from pages.search("Contents[].Key")

    return list(keys("shop"))


@gives({"north": 4, "south": 2}, using=stubbed_s3)
def test_decorated_functions_return_a_download_a_data_frame_and_its_groups(locks, stub):
    csv = b"shop,sold\nnorth,1\nsouth,2\nnorth,3\n"
    stub.add_response("get_object", {"Body": StreamingBody(io.BytesIO(csv), len(csv))})

    @locks.limited("downloads", 2)
    def download(key):
        return io.BytesIO(stub.client.get_object(Bucket="shop", Key=key)["Body"].read())

    @locks.exclusive("sales")
    def sales():
        return pd.read_csv(download("sales.csv"))

    @locks.exclusive("sales")
    def sales_by_shop():
        return sales().groupby("shop")

    return sales_by_shop().sold.sum().to_dict()


@gives(("charged", 3))
def test_tenacity_retries_above_and_below_the_lock(locks):
    provider = mock.Mock(side_effect=[TimeoutError, ConnectionError, "charged"])

    @tenacity.retry(retry=tenacity.retry_if_exception_type(ConnectionError))
    @locks.exclusive("orders/{order_id}")
    @tenacity.retry(retry=tenacity.retry_if_exception_type(TimeoutError))
    def charge(order_id):
        return provider(order_id)

    return charge(7), provider.call_count


@gives(["a"])
def test_a_decorated_function_returns_the_magic_mock_of_a_patched_call(locks):
    client = mock.MagicMock()
    client.get.return_value.json.return_value = {"data": [{"id": "a"}]}

    @locks.limited("api", 2)
    def get():
        return client.get("/files")

    return ids(get())


@gives((201, [mock.call("/orders/7")]))
async def test_a_decorated_coroutine_returns_the_result_of_an_async_mock(locks):
    client = mock.AsyncMock()
    client.post.return_value.status_code = 201

    @locks.exclusive("orders/{order_id}")
    async def submit(order_id):
        return await client.post(f"/orders/{order_id}")

    return (await submit(7)).status_code, client.post.await_args_list


@gives(404)
def test_a_decorated_function_returns_a_mock_with_the_spec_of_a_response(locks):
    session = mock.create_autospec(requests.Session, instance=True)
    session.get.return_value = mock.MagicMock(spec=requests.Response, status_code=404)

    @locks.exclusive("orders/{order.id}")
    def look_up(order):
        return session.get(f"/orders/{order.id}")

    return look_up(mock.Mock(id=7)).status_code
