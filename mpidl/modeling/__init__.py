"""Model construction, input conversion and evaluation, shared by training and inference."""
