"""kserve_client.py HTTP GRPC: send the images on stdin with KServe's clients; print the results.

It runs in its own environment, because KServe's dependencies conflict with the locked packages.
"""

import asyncio
import json
import sys

import kserve
import numpy as np


async def call(http_address, grpc_address, images):
    tensor = kserve.InferInput("image", list(images.shape), "FP32")
    tensor.set_data_from_numpy(images)
    request = kserve.InferRequest("cnn", [tensor])
    client = kserve.InferenceRESTClient(kserve.RESTConfig(protocol="v2"))
    url = f"http://{http_address}"
    assert await client.is_server_live(url) and await client.is_server_ready(url)
    assert await client.is_model_ready(url, "cnn")
    responses = [await client.infer(url, request, model_name="cnn")]
    async with kserve.InferenceGRPCClient(grpc_address) as grpc:
        assert await grpc.is_server_ready() and await grpc.is_model_ready("cnn")
        responses.append(await grpc.infer(request))
    await client.close()
    return [reply.get_output_by_name("probability").as_numpy().tolist() for reply in responses]


if __name__ == "__main__":
    images = np.array(json.load(sys.stdin), np.float32)
    print(json.dumps(asyncio.run(call(*sys.argv[1:], images))))
