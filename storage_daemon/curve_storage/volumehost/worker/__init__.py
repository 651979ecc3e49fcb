"""Code that runs inside the data processes.

`lifecycle` implements the stages and the control protocol that all of them share. `memory_protection` keeps a process
that serves a block device from deadlocking under memory pressure. `shutdown` decides how long a process keeps serving
while its node shuts down. `entry_point` has the command line. `takeover_files` and `saved_requests` pass unanswered
requests to the next process on old kernels.
"""
