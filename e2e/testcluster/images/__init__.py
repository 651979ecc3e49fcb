"""Build and cache the programs and container images of the test cluster, without a registry.

`gobuild` compiles the Go programs, and `oci` packs them into images. `dockerfile` builds the Curve image from the
compiled `wheel`. `catalog` names all images, and `preload` imports them into the image store that the nodes start with.
Every artifact is cached under a hash of its inputs.
"""
