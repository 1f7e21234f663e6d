"""The web page at /ui: static files whose scripts fetch their data from the server."""

from __future__ import annotations

from pathlib import Path

from mpidl.report import BASE

FOLDER = Path(__file__).parent
FILES = {
    "": ("index.html", b"text/html; charset=utf-8"),
    "app.js": ("app.js", b"text/javascript; charset=utf-8"),
    "metrics.js": ("metrics.js", b"text/javascript; charset=utf-8"),
    "texts.js": ("texts.js", b"text/javascript; charset=utf-8"),
    "base.css": ("base.css", b"text/css; charset=utf-8"),
    "style.css": ("style.css", b"text/css; charset=utf-8"),
    "icon.svg": ("icon.svg", b"image/svg+xml"),
}
# Allow scripts only from this server, and forbid embedding the page in a frame
HEADERS = (
    (b"content-security-policy", b"default-src 'self'; frame-ancestors 'none'; base-uri 'none'"),
    (b"x-content-type-options", b"nosniff"),
    (b"referrer-policy", b"no-referrer"),
    (b"cache-control", b"no-cache"),
)


def read_page_file(name: str) -> tuple[bytes, bytes] | None:
    """Return the content and Content-Type of /ui/`name`, or None unless it is in `FILES`."""
    if name not in FILES:
        return None
    file, kind = FILES[name]
    return (BASE if file == BASE.name else FOLDER / file).read_bytes(), kind
