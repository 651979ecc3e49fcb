"""What the service keeps in etcd: the records of `tasks`, and the results of `verifications`."""
