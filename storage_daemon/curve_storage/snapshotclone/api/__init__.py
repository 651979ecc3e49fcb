"""The interfaces of the service: `service` for gRPC, and `rest_server` and `rest_actions` for REST."""
