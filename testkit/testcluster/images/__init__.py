"""Build and cache the programs and container images of the test cluster, without a registry.

`conda` downloads packaged programs and `gobuild` compiles the others, both into the `program_cache`. `oci` packs
programs into images, and `dockerfile` builds the Curve image from the `wheel`. `catalog` names all images, and
`preload` imports them into the image store that the nodes start with. Every artifact is cached under a hash of its
inputs.
"""
