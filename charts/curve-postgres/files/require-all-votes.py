"""If Kubernetes has no state of this database, make Patroni compare all members before it elects a primary.

That is the case after the volumes were restored from backups. Patroni would promote the first member that starts,
although another may have later commits.
"""

import os
from pathlib import Path

from patroni.config import Config
from patroni.dcs import get_dcs

config = Config("/tmp/patroni.yaml")
priorities = os.environ["PRIORITIES"].split()
members = range(int(Path("/etc/patroni/members").read_text()))
# A member with priority 0 does not vote.
voters = [f"{config['scope']}-{number}" for number in members if priorities[number : number + 1] != ["0"]]
if len(voters) > 1 and config["name"] in voters:
    dcs = get_dcs(config)
    cluster = dcs.get_cluster()
    if cluster.initialize is None and cluster.sync.is_empty:
        # A former leader would need no votes, so the name is that of no member.
        if dcs.write_sync_state("restored", voters, len(voters) - 1) is None:
            raise SystemExit("cannot store the members that must vote; retrying")
        print(f"The volume was restored. No primary is elected before {', '.join(voters)} have started.")
