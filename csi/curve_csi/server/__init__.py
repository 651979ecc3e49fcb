"""The gRPC plumbing that both drivers share.

`identity` is the CSI identity service, and `registration` registers a node plugin with the kubelet. `interceptor` logs
each call and translates its errors with `status_codes`. `locks` allows one operation per volume at a time.
"""
