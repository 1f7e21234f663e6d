"""One rank of the sweep's pools. It writes no report, which costs more than a run."""

import sys
from pathlib import Path

from mpidl.cli.main import main
from mpidl.train.observers.defaults import ReportObserver
from tests.jobs.pool import serve

if __name__ == "__main__":
    ReportObserver.run_finished = lambda *args: None
    serve(Path(sys.argv[1]), main)
