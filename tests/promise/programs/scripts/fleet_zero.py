"""`fleet` loops with each stage of ZeRO."""

from _common import fleet_loop, report

from mpidl.optim import Adam

report(stages=[fleet_loop("zero", Adam, stage=stage) for stage in (1, 2, 3)])
