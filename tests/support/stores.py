"""An S3 server on the loopback address, which fails when a test wants it to."""

import threading
import time
from pathlib import Path

import boto3
from moto.server import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import WSGIRequestHandler, make_server

BUCKET = "data-sets"


class Quiet(WSGIRequestHandler):
    def log(self, *_):
        pass


class Store:
    """With `faults`, names of methods below, taken in turn by the next requests for a shard."""

    def __init__(self):
        self.app = DomainDispatcherApplication(create_backend_app)
        self.faults = []
        self.requests = 0  # for shards
        self.server = make_server("127.0.0.1", 0, self.answer, threaded=True, request_handler=Quiet)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        self.env = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.server.port}",
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_DEFAULT_REGION": "us-east-1",
        }
        self.client = boto3.client(
            "s3",
            endpoint_url=self.env["AWS_ENDPOINT_URL"],
            aws_access_key_id="test",
            aws_secret_access_key="test",
            region_name="us-east-1",
        )
        self.client.create_bucket(Bucket=BUCKET)

    def upload(self, folder: Path, name: str) -> str:
        """Copy the files of a folder into the store. Returns its address there."""
        for file in folder.iterdir():
            if file.is_file():
                self.client.upload_file(str(file), BUCKET, f"{name}/{file.name}")
        return f"s3://{BUCKET}/{name}"

    def answer(self, environ, start_response):
        """The WSGI application."""
        if environ["REQUEST_METHOD"] == "GET" and environ["PATH_INFO"].endswith(".tar"):
            self.requests += 1
            if self.faults:
                return getattr(self, self.faults.pop(0))(environ, start_response)
        return self.app(environ, start_response)

    def slow(self, environ, start_response):
        time.sleep(0.1)
        return self.app(environ, start_response)

    def busy(self, environ, start_response):
        start_response("503 Slow Down", [("Content-Length", "0")])
        return [b""]

    def cut(self, environ, start_response):
        """Half of the content, and the end of the connection."""
        content = b"".join(self.app(environ, start_response))
        return [content[: len(content) // 2]]

    def close(self) -> None:
        self.server.shutdown()
