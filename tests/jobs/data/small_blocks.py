"""A pool rank (see `tests.jobs.pool`) with tiny block sizes, so small files have many blocks."""

import sys
from pathlib import Path

from mpidl.cli.main import main
from mpidl.data.prepare import writer
from mpidl.importers.formats import text as text_tokens
from mpidl.importers.planning import index
from mpidl.importers.tables import scan, stored
from mpidl.importers.tables.text import blocks
from mpidl.importers.tables.text import table as text_scan
from tests.jobs.pool import serve

if __name__ == "__main__":
    blocks.BLOCK, text_scan._SMALL = 1024, 2048
    scan.SAMPLE, scan.TEXT_BYTES = 20, 1024
    stored.ROWS = 32
    text_tokens.PIECE = 256
    index.READ_BYTES = writer.READ_BYTES = 1024
    serve(Path(sys.argv[1]), main)
