"""`fleet` loops with all-reduce."""

from _common import fleet_loop, report

from mpidl.optim import LAMB, LARS, AdamW

report(
    sgd=fleet_loop("allreduce"),
    ring=fleet_loop("allreduce", AdamW, algorithm="ring"),
    native=fleet_loop("allreduce", LAMB, algorithm="native"),
    lars=fleet_loop("allreduce", LARS),
)
