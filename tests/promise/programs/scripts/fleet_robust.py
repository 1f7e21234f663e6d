"""A `fleet` loop with robust aggregation."""

from _common import fleet_loop, report

report(median=fleet_loop("robust"), mean=fleet_loop("robust", aggregate="mean"))
