"""`mpidl check`: verifies on a few steps of a job that ranks, resuming and reloading are exact."""
