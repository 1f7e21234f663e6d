"""Opens datasets and raw files as inputs of a trained model."""
