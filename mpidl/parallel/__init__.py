"""Model parallelism: tensor, pipeline, sequence and expert parallelism."""
