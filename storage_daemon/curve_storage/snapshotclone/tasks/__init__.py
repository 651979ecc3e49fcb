"""The life of a task, from the request to its end.

`manager` validates requests and stores them as tasks. `runner` takes each task through its steps, and `supervisor`
stops those that are stuck or hold space that applications need. `catalog` lists the backups for clients, together with
the tasks that are changing them.
"""
