"""Output of a run: progress display, metrics, traces and plots.

Concepts and the modules that own them:

* Line charts: `chart.py`, rendered by `plot.py` and `mpidl/report/svg.py`.
"""
