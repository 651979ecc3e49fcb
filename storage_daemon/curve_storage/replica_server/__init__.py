"""The half of a daemon with replicated state machines that is the same whatever they hold.

Bottom to top: `atomic_file`, `disk_error`, `disk_state`, `identity`, `metadata_mark`, `addresses` (small files on the
disk); `exchange`, `copysets` (directories of replicas); `usage`, `reports`, `registration`, `heartbeat` (the MDS);
`daemon` (the process). A daemon adds its state machine (`copysets.Machines`), what the MDS hears of its disk
(`usage.Store`), and its requests.
"""
