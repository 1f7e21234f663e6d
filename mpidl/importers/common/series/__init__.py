"""Orders the steps of time series, finds their gaps and runs, and cuts them into windows."""
