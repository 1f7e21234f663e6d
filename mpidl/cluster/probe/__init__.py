"""`mpidl doctor --cluster`: inspects a cluster's login node and compute nodes."""
