# /etc/curve/chunkserver-disk0.yaml: the chunkserver of one disk, started as curve-chunkserver@disk0.
name: machine-1-disk0
data: /srv/curve/disk0
advertise: 192.0.2.1:8200
mds: ["192.0.2.1:6700", "192.0.2.2:6700", "192.0.2.3:6700"]
server: machine-1
zone: rack-1
keyring: /etc/curve/keyring.json
