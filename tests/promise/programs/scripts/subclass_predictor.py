"""A subclass of `Predictor` has attributes of its own, and class defaults."""

from _common import report, samples, summarize
from _runs import train

import mpidl


class Named(mpidl.Predictor):
    task = None

    def __init__(self, path):
        self.path = path
        self.loaded = False
        super().__init__(self.path)
        self.loaded = True
        self.template = "class {}"
        self.batch_tokens = "unused"
        self.processor = None


train("sync.strategy=parameter_server sync.overlap=off sync.staleness=0", "run")
predictor = Named("run")
outputs = predictor.predict({"features": samples(5, 1)[0]})
report(
    attributes=[predictor.path.name, predictor.loaded, predictor.template],
    probability=summarize(outputs["probability"]),
)
