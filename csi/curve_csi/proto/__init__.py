"""Protobuf definitions of the CSI services and the kubelet's plugin registration, and the code generated from them.

Run `make proto` after changing a `.proto` file.
"""
