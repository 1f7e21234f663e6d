"""The high-level Python API: `mpidl.fit`, `mpidl.load` and the `Run` that both return."""
