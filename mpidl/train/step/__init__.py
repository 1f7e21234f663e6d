"""One training step: forward pass, loss, backward pass, gradient all-reduce, update."""
