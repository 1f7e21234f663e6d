"""The strategies whose results do not depend on timing."""

from _common import report
from _runs import train

report(
    local=train("sync.strategy=local_sgd sync.steps=2 optim.name=adam"),
    gossip=train("sync.strategy=gossip"),
    server=train("sync.strategy=parameter_server sync.staleness=0 optim.name=adam"),
)
