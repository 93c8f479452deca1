"""Mirrors of Hugging Face that answer with something other than 404 for a file that they lack."""

import pytest
from test_downloads import CONTENT, server  # noqa: F401

from common import hub

FILES = ["first.safetensors", "second.safetensors"]


@pytest.mark.parametrize("status", [400, 403, 500, 502])
def test_the_next_file_is_tried_and_the_answer_named_if_none_is_left(status, server):  # noqa: F811
    server.is_mirror = True
    server.status_of_absent = status
    server.files["owner/name"] = {}
    with pytest.raises(OSError, match=f"HTTP {status}"):
        hub.download("owner/name", FILES)
    server.files["owner/name"] = {FILES[1]: CONTENT}
    assert hub.download("owner/name", FILES).read_bytes() == CONTENT
