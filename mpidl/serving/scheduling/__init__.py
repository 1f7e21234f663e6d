"""Request queues, dynamic batching, outlier detection and statistics."""
