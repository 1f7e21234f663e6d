"""Dense networks, with the chain of transforms around them.

`graph` describes such a network, and `layers` builds that graph from mpidl's layers. `description`
adds the transforms as flat arrays. `mpidl.inference.export.c` writes the result as source code. If
the network does not branch, `compiled` runs it in one C call for `load_model`.
"""
