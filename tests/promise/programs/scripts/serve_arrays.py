"""The metadata, predictions and error statuses of a served classifier."""

from _common import context, report
from _processes import serve
from _runs import train

train(output="run")
if context.rank == 0:
    with serve("run") as request:
        metadata = request("/v2/models/m")[1]
        tensor = metadata["inputs"][0] | {"shape": [2, 4], "data": [1, 0, 0, 2, 0, 0, 3, 1]}
        response = request("/v2/models/m/infer", {"id": "7", "inputs": [tensor]})[1]
        report(
            metadata=[metadata[key] for key in ("name", "versions", "inputs", "outputs")],
            response=[response[key] for key in ("id", "model_name", "outputs")],
            wrong_shape=request("/v2/models/m/infer", {"inputs": [tensor | {"shape": [4, 2]}]})[0],
            unknown=request("/v2/models/other")[0],
        )
