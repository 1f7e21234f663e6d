"""`fleet` loops with the strategies that average parameters."""

from _common import fleet_loop, report

report(
    local_sgd=fleet_loop("local_sgd", steps=2),
    gossip=fleet_loop("gossip", period=3),
    push_sum=fleet_loop("gossip", push_sum=True),
)
