"""The files that the manual's page on custom training steps prints."""

PAGE = "docs/how-to/custom-training.md"
FILES = {"data.py": "class Tracks", "job.py": "class Job", "run.toml": "[model]"}
