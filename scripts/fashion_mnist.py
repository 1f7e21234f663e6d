"""Print the folder with the four files of Fashion-MNIST, after downloading them if necessary.

The sources, in order: the folder FASHION_MNIST, the Debian package, an earlier download, and the
publisher's server. FASHION_MNIST_URL names a mirror instead; an empty value disables the download.
The exit status is 3 if no source is available.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import os
import subprocess
import sys
import time
import zlib
from http.client import HTTPException
from pathlib import Path
from urllib.request import urlopen

from mpidl.base.files import write_file
from mpidl.errors import MpidlError

PUBLISHER = "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com"
DOWNLOADS = Path("data/fashion-mnist/raw")
# SHA-256 of the decompressed contents, because the gzip headers differ between distributors
CHECKSUMS = {
    "t10k-labels-idx1": "0402a96d92fd2663957122ceb108a494c5af83dab82d92729df917d7dec38c34",
    "train-labels-idx1": "bad3541b69d912435c50bb6ba87bec294ff4f6a2e1246121d8633921760443d9",
    "t10k-images-idx3": "5b4141f0afbad91edebe8549f8fcffe087ea10ca49f1dbef5c9a5cd8815ce37b",
    "train-images-idx3": "c59f468a2f672dc815687fe0f83887768d799fd8a3f3276145d20f83aa44d888",
}
SUFFIX = "-ubyte.gz"
MAX_BYTES = 48_000_000  # the largest file has 47,040,016 when decompressed
TIMEOUT_SECONDS = 5  # without a response; firewalls of clusters often drop packets silently
FILE_SECONDS = 120
UNAVAILABLE = 3
REMEDY = "set FASHION_MNIST to a folder with its four .gz files, or FASHION_MNIST_URL to a mirror"


class UnavailableError(Exception):
    """The dataset is not installed, and cannot be downloaded."""


def list_missing(folder: Path) -> list[str]:
    return [name + SUFFIX for name in CHECKSUMS if not (folder / (name + SUFFIX)).is_file()]


def find_package() -> Path | None:
    """Return the folder of the Debian package, if that is installed."""
    try:
        listing = subprocess.check_output(
            ["dpkg", "-L", "dataset-fashion-mnist"], text=True, stderr=subprocess.DEVNULL
        )
    except (OSError, subprocess.CalledProcessError):
        return None
    folders = map(Path, listing.splitlines())
    return next((folder for folder in folders if not list_missing(folder)), None)


def download(url: str, checksum: str) -> bytes:
    """Return a gzip file whose contents have this checksum."""
    deadline = time.monotonic() + FILE_SECONDS
    body = io.BytesIO()
    with urlopen(url, timeout=TIMEOUT_SECONDS) as response:
        while chunk := response.read1(1 << 20):
            body.write(chunk)
            if body.tell() > MAX_BYTES:
                raise ValueError(f"the file exceeds {MAX_BYTES:,} bytes")
            if time.monotonic() > deadline:
                raise TimeoutError(f"timed out after {FILE_SECONDS} s")
    body.seek(0)
    with gzip.open(body) as file:
        if hashlib.sha256(file.read(MAX_BYTES)).hexdigest() != checksum:
            raise ValueError("checksum mismatch")
    return body.getvalue()


def find_or_download() -> Path:
    if given := os.environ.get("FASHION_MNIST"):
        if missing := list_missing(Path(given)):
            sys.exit(f"[data] error: the folder {given} lacks {missing[0]}\n  what to do: {REMEDY}")
        return Path(given)
    if folder := find_package():
        return folder
    server = os.environ.get("FASHION_MNIST_URL", PUBLISHER)
    for name in list_missing(DOWNLOADS):
        if not server:
            raise UnavailableError("the empty FASHION_MNIST_URL disables the download")
        print(f"[data] downloading {name}", file=sys.stderr)
        try:
            content = download(f"{server.rstrip('/')}/{name}", CHECKSUMS[name.removesuffix(SUFFIX)])
        except (OSError, ValueError, EOFError, HTTPException, zlib.error) as error:
            raise UnavailableError(f"the download from {server} failed: {error}") from error
        DOWNLOADS.mkdir(parents=True, exist_ok=True)
        write_file(DOWNLOADS / name, content)
    return DOWNLOADS


def main() -> int:
    try:
        print(find_or_download())
    except UnavailableError as error:
        print(f"[data] Fashion-MNIST is not installed, and {error}", file=sys.stderr)
        print(f"  to use it, {REMEDY}", file=sys.stderr)
        return UNAVAILABLE
    except (OSError, MpidlError) as error:
        sys.exit(f"[data] error: cannot store Fashion-MNIST: {error}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
