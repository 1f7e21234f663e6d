"""Sends JSON requests to a server."""

from __future__ import annotations

import json
import urllib.request
from typing import Any


def post(url: str, body: Any = None, token: str = "") -> Any:
    """The answer of a server, in JSON where there is one."""
    request = urllib.request.Request(url, json.dumps(body or {}).encode())
    if token:
        request.add_header("Authorization", f"Bearer {token}")
    with urllib.request.urlopen(request, timeout=120) as answer:
        return json.loads(answer.read() or b"null")
