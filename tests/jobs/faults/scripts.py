"""Beginnings of job scripts that test timeouts, written so that a busy machine cannot fail them."""

# Defines shorten_watchdog(seconds). The job starts with a long timeout, which a slow start does not
# exceed, and the ranks are synchronized when the short timeout takes effect.
SHORT_WATCHDOG = """
def shorten_watchdog(seconds):
    from mpi4py import MPI
    from mpidl.comm.hangs import watchdog
    MPI.COMM_WORLD.Barrier()
    watchdog._limit, watchdog._tick = lambda: seconds, seconds / 10
"""

# Defines wait_for_warning(late), which holds a late rank back until another rank has warned about
# it. No timeout ends the job. The first argument of the script is the path of a marker file.
LATE_RANK = """
import faulthandler, pathlib, sys, time
from mpidl.comm.hangs import watchdog
from mpidl.comm import context, mpi
import logging
marker = pathlib.Path(sys.argv[1])
class Touch(logging.Handler):
    def emit(self, record):
        if record.label.startswith("warning on rank"):
            marker.touch()
logging.getLogger("mpidl").addHandler(Touch())
def wait_for_warning(late):
    while late and not marker.exists():
        time.sleep(0.02)
context.PATIENCE = mpi.PATIENCE = 1000
watchdog.Watchdog._stalled = lambda *args: False
faulthandler.dump_traceback_later = lambda *args, **options: None
"""
