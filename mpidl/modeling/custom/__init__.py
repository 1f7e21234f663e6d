"""Custom steps: builds their model, runs their forward passes, and evaluates them."""
