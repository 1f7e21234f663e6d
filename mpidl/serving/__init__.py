"""An inference server: the Open Inference Protocol over gRPC and REST, with MPI worker ranks."""
