"""Clients for the object stores that hold the data of file systems.

An object is written once, read in ranges, and eventually deleted. `api` defines that interface, and `location` parses
the name of a store and opens it. There are three implementations:

- `s3` for S3-compatible servers, with `s3_options`, `s3_errors`, the congestion control in `transfers` and the upload
  timeout in `upload_progress`;
- `directory` for a local or shared directory;
- `objectserver_client` for Curve's own object server, which speaks `protocol`, with `direct_reader`,
  `direct_writer` and `direct_access` for the data that bypasses it.

`s3_versions` is not an implementation. It reads the earlier versions of objects, for `curve backup recover`.

Every implementation raises NotFound only if the object is really missing. A store that is merely unreachable raises
Unavailable, so that an outage is never mistaken for data loss.
"""
