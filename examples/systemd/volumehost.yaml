# /etc/curve/volumehost.yaml: machines that attach volumes.
node: machine-1
client: /etc/curve/client.yaml
