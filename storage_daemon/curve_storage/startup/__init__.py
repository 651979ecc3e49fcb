"""What every program does before it serves requests.

- `programs`: the console scripts of the daemons, which import a daemon only after checking the installation.
- `entrypoint`: runs a daemon until it receives a signal.
- `config`: loads and validates a configuration file.
- `tls_mode`: reads whether data connections must be encrypted.
"""
