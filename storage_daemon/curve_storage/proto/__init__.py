"""Protobuf definitions of the gRPC services of the MDS and the volume host, and the code generated from them.

Run `make proto` after changing a `.proto` file. Package, service, method, field and enum names are public: other
releases call the services, and `curve -o json` shows the fields.
"""
