"""What a step consumes: batches on the device, in the model's shape."""

from mpidl.former import provide_submodule_names

provide_submodule_names(__name__, "batches")
