"""The daemon that keeps the objects of file systems in a directory: a store for clusters without S3.

`main`, `config` the program · `daemon` its ports · `service` who may do what.
"""
