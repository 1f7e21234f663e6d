"""Parameter groups, the moving average of the weights, and a module's own optimizers."""
