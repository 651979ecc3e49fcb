"""The `curve` command line tool, built with Typer.

`main` assembles the command groups of `commands` and maps errors to exit statuses. `connect` provides the shared
options and the connections to the MDS and the volume host. `output` prints results as tables, JSON or YAML.
`terminal` escapes all text that is printed.
`lookup` resolves names and IDs in arguments. `backup_file` reads and writes metadata backups as files.
`key_generation` has the parts of the `key` commands that the kubectl plugin uses too.
`bucket_recovery` does the work of `backup recover`, which needs no cluster.

Commands raise `CurveError` for expected failures and leave the reporting to `main`. They import large libraries only
when they run, so that the tool starts quickly.
"""
