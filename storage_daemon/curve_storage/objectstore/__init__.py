"""Where the data of file systems lie: objects that are written once, read in ranges, and deleted.

`api` what a store does · `location` how one is named and opened · `directory`, `s3`, `remote` the kinds ·
`protocol` what `remote` says to an object server.
"""
