"""The daemon that keeps the objects of file systems, on a volume or in a directory: a store for clusters without S3.

`main`, `config` the program · `daemon` its ports · `service` who may do what · `disk` a directory as their place ·
`holder` which of several servers has the volume · `volume` how objects lie on it.
"""
