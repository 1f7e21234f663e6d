"""`max_steps` interrupts a run without changing its schedule, and the epochs also limit it."""

from _common import report
from _runs import read_rates, train

cosine = "optim.schedule=cosine train.log_every=1"
report(
    stopped=train(f"{cosine} train.max_steps=4", "run"),
    resumed=train(cosine, "run", "--resume"),
    rates=read_rates("run"),
    beyond=train(f"{cosine} train.max_steps=50"),
)
