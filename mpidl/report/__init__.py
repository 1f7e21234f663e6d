"""What users see of a run: progress, metrics, plots, traces, reports, advice, predicted speed.

Concepts and the modules that own them:

* Line charts: `chart.py`, rendered by `plot.py` and `svg.py`.
* Benchmarks, and the models that predict a step's time: `performance`.
"""

from pathlib import Path

BASE = Path(__file__).with_name("base.css")  # style sheet shared by all pages of mpidl
