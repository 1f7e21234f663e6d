"""Pipeline and tensor parallelism for inference with transformers decoders."""
