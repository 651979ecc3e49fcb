# These values for the chart `curve` turn read leases off. Writers then never wait for a node that has failed while it
# was reading their files, but every open asks the metaservers.
csi:
  volumehost:
    config:
      read_leases: false
