"""Query the server with Triton's gRPC client, and compare with the batch predictions."""

import json
from pathlib import Path

import numpy as np
import tritonclient.grpc as triton

port = json.loads(Path("runs/digits/endpoint.json").read_text())["grpc_port"]
server = triton.InferenceServerClient(
    f"localhost:{port}", ssl=True, root_certificates="site/root.pem"
)
headers = {"authorization": "Bearer " + Path("clinic.token").read_text().strip()}

responses = []
for images in np.split(np.load("new.npy"), 5):
    tensor = triton.InferInput("image", images.shape, "FP32")
    tensor.set_data_from_numpy(images)
    responses.append(server.infer("digits", [tensor], headers=headers))
served = np.concatenate([response.as_numpy("probability") for response in responses])
labels = np.concatenate([response.as_numpy("label") for response in responses])

batch = np.load("predictions.npz")
np.testing.assert_array_equal(labels.ravel(), batch["label"])
np.testing.assert_allclose(served.ravel(), batch["probability"].ravel(), atol=1e-5)
print(f"{len(served)} gRPC responses equal the batch predictions")
