"""Wire formats of the server: tensors, errors, worker messages and endpoint.json."""
