"""The files that the manual's page on custom training steps prints."""

PAGE = "docs/guide/model.md"
FILES = {"data.py": "class Tracks", "job.py": "class Job", "run.toml": "job.py:Job"}
