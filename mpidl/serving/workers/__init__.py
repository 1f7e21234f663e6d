"""The worker ranks that run the models, and rank 0's communication with them."""
