"""The persistent state of the MDS: records in etcd, and their in-memory copy.

`records` defines the record types and their checksummed encoding. `store` is the storage interface, which `etcd_store`
implements. `tables` indexes all records in memory. `cluster_state` loads them, and has the only way to change them.
`segment_table` holds the segments compactly, and `standby` keeps the tables current while an MDS is not the leader.
`record_repair` repairs a record that is corrupt on one etcd member, `restore_findings` builds the records that report
on a restore, `key_records` encodes data keys, `key_activations` records which master key is active, and `locks`
provides the per-volume locks.

A change is visible in memory only after etcd has committed it. Keys and field names are a persistent format that older
releases must be able to read.
"""
