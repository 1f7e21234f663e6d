"""Output of a run: progress display, metrics, traces and plots."""
