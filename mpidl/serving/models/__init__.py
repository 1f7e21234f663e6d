"""The server's models: versions, loading, metadata and table inputs."""
